package draft

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/nodecode"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// changer drafts the steps that change members, shares and the DKEK. The status is one node's word, so all that follows
// from it is reviewed.
type changer struct {
	ClusterChange
	engine.Draft
	*Drafter
	st      api.Status
	leaving []api.Endpoint   // one has no Fingerprint if it has left, and its key is no longer known
	spares  []plandoc.Member // those of Add
	from    *plan.Source     // set if the shares come from files
	stolen  bool             // the leaving members were stolen
	rekeyed bool             // the DKEK in force is already the new one
	renews  bool             // the shares are replaced even if holders and threshold stay

	// openRekeyErr is set if another rekey waits for its first approvals. The draft can then only join that plan.
	openRekeyErr error
}

func (dr *Drafter) newChanger(q ClusterChange, intention string, st api.Status, earlier *engine.ReviewedPlan) *changer {
	st.DKEK.Rekey = cmp.Or(st.DKEK.Rekey, &api.Rekey{Step: api.RekeyDone}) // no rekey counts as a finished one
	draft := engine.Draft{Intention: intention, Reason: q.Reason, Lifetime: q.Expires, Previous: earlier}
	return &changer{ClusterChange: q, Draft: draft, Drafter: dr, st: st}
}

// resumes reports whether the earlier plan is unfinished, and can go on.
func (r *changer) resumes() bool {
	p := r.Previous
	if p == nil || p.State == api.PlanDone || p.Refusal != nil || r.Retire && p.Doc.KCV != r.st.DKEK.KCV {
		return false
	}
	return p.AcceptsLoss() == r.AcceptLoss || !r.removesMember() // AcceptLoss matters only until the removal
}

func (r *changer) removesMember() bool {
	return slices.ContainsFunc(r.leaving, func(m api.Endpoint) bool { return wire.IsMember(r.st, m.ID) })
}

func (r *changer) leaves(id string) bool {
	return slices.ContainsFunc(r.leaving, func(m api.Endpoint) bool { return m.ID == id })
}

func (r *changer) holds(id string) bool {
	return slices.ContainsFunc(r.st.DKEK.Holders, func(h api.ShareHolder) bool { return h.Node == id })
}

// knowsPlans is false for a member that runs release 0.3.0 or an older one. Those read up to command version 10.
func (r *changer) knowsPlans(id string) bool {
	return !slices.ContainsFunc(r.st.Members, func(m api.Member) bool { return m.ID == id && m.ReadsTo <= 10 })
}

// cannotFill is the error for a status without Restore.Possible.
func (r *changer) cannotFill() error {
	advice := "mend what nodectl cluster diagnose finds, and give the same command again"
	if way := r.st.DKEK.Recovery; way != nil && way.Way != api.ByShares {
		advice = way.Advice
	}
	return session.NewBlocked(session.GuardObstacle, advice, errors.New("no device can be filled now: "+r.st.Restore.Why))
}

// draftMembers lists the members with their devices, and finds the spares, which the command takes with this flag.
func (r *changer) draftMembers(ctx context.Context, flag string) error {
	if err := r.checkMemberSinks(); err != nil {
		return err
	}
	for _, old := range r.leaving {
		if !wire.IsMember(r.st, old.ID) {
			r.Trust.Unpin(ctx, old)
		}
	}
	if err := r.Trust.Refresh(ctx); err != nil {
		return err
	}
	for _, pinned := range r.Trust.Members() {
		if d := wire.MemberDevice(r.st, pinned.ID); !r.leaves(pinned.ID) {
			r.Members = append(r.Members, plandoc.Member{Endpoint: pinned, DeviceKind: d.Kind, DeviceSerial: d.Serial})
		}
	}
	if r.Retire {
		return nil
	}
	for _, old := range r.leaving {
		if old.Fingerprint != "" {
			r.Members = append(r.Members, plandoc.Member{Endpoint: old, Leaves: true, Stolen: r.stolen})
		}
	}
	return r.draftSpares(ctx, flag)
}

func (r *changer) draftSpares(ctx context.Context, flag string) error {
	var codes []nodecode.Code
	admits := slices.ContainsFunc(r.Members, func(m plandoc.Member) bool { return !m.Leaves && r.knowsPlans(m.ID) })
	for _, text := range r.Add {
		code, err := nodecode.Parse(text)
		i := slices.IndexFunc(r.Members, func(m plandoc.Member) bool {
			return !m.Leaves && (m.Name == text || m.Fingerprint == code.Fingerprint.String())
		})
		switch {
		case i >= 0 && r.Members[i].Joins:
			return session.Invalidf("%s is named twice", r.Members[i].Name)
		case i >= 0: // the review shows it as new even if it has joined, since the approvers may not have it pinned
			r.Members[i].Joins = true
		case err != nil:
			return session.Invalidf("the new node is neither a member nor the code that nodectl node setup printed: %w",
				err)
		case !admits:
			return session.NewBlocked(session.GuardObstacle,
				"upgrade a member, or let the new node join with a token (docs/tasks/members.md) "+
					"and give "+flag+" its name",
				errors.New("members of release 0.3.0 or older cannot admit a node by a plan"))
		default:
			i, codes = len(r.Members), append(codes, code)
			r.Members = append(r.Members, joiningMember(code))
		}
		r.spares = append(r.spares, r.Members[i])
	}
	if codes == nil {
		return nil
	}
	return r.checkPrepared(ctx, r.st.RequireAudit, codes...)
}

// newShares returns the holders that stay and answer, and the spares. It never lowers the threshold.
func (r *changer) newShares(ctx context.Context) (s plan.ShareTerms, _ fsm.Policy, _ error) {
	for _, m := range r.Members {
		holds := func(h api.ShareHolder) bool { return h.Node == m.ID && (h.Reachable || r.Retire) }
		if m.Joins || !m.Leaves && slices.ContainsFunc(r.st.DKEK.Holders, holds) {
			s.Holders = append(s.Holders, m.ID)
		}
	}
	shown, err := r.Client.PolicyShow(r.WithTrace(ctx))
	policy := fsm.Policy{Threshold: shown.Threshold}
	s.Threshold = max(r.st.DKEK.Threshold, policy.LeastThreshold(len(s.Holders)))
	return s, policy, err
}

func (r *changer) add(when bool, s plan.Terms) {
	if when {
		r.Steps = append(r.Steps, s)
	}
}

// draftSteps adds the steps that are left. A deal keeps the present holders, so the rekey comes last.
func (r *changer) draftSteps(ctx context.Context, shares plan.ShareTerms) (err error) {
	r.draftRemovals(true)
	for _, m := range r.spares {
		r.add(!wire.IsMember(r.st, m.ID), &plan.Join{Node: m.ID})
	}
	r.add(r.from != nil, &plan.Reshare{ShareTerms: shares, From: r.from}) // no device can be filled before that
	for _, m := range r.Members {
		r.add(r.fills(m), &plan.Provision{Node: m.ID})
	}
	r.add(r.from == nil && (r.renews || !shares.MatchesSharing(r.st.DKEK)), &plan.Reshare{ShareTerms: shares})
	r.draftRemovals(false)
	if r.Rekey {
		err = r.draftRekey(ctx, shares)
	}
	r.add(r.Steps != nil, &plan.Backup{})
	return err
}

// fills reports whether the plan provisions a member's device: that of a spare, or of a holder after a loss of shares.
func (r *changer) fills(m plandoc.Member) bool {
	d := wire.MemberDevice(r.st, m.ID)
	return d.KCV == "" && (m.Joins || r.DKEK != nil && !m.Leaves && r.holds(m.ID) && d.State == string(hsm.Blank))
}

func (r *changer) draftRemovals(first bool) {
	for _, old := range r.leaving {
		r.add(old.Fingerprint != "" && r.goesFirst(old) == first, &plan.Remove{Node: old.ID, AcceptLoss: r.AcceptLoss})
	}
}

// goesFirst reports whether a member is removed before the spares join. A dead voter only raises the majority, but
// the nodes keep a holder while shares are short. A voter that runs stays until the end, since the cluster would
// tolerate one failure less without it, unless it is stolen, or a spare needs its name or address.
func (r *changer) goesFirst(old api.Endpoint) bool {
	stays := slices.ContainsFunc(r.st.Members, func(m api.Member) bool {
		return m.ID == old.ID && (m.Reachable || r.from != nil && r.holds(m.ID))
	})
	succeeds := func(m plandoc.Member) bool { return m.Name == old.Name || m.Address == old.Address }
	return !stays || r.stolen || slices.ContainsFunc(r.spares, succeeds)
}

// checkLostDevices returns an error if the plan would provision a lost device, or begin a rekey while a member uses
// one. After a theft, the removal and the reshare must not wait for that, so only the later steps are refused.
func (r *changer) checkLostDevices() error {
	if r.stolen {
		return nil
	}
	beginsRekey := r.Rekey && !r.rekeyed
	for _, m := range r.Members {
		getsDKEK := beginsRekey || r.fills(m)
		if m.Leaves || !getsDKEK {
			continue
		}
		if err := verify.DeviceNotLost(safety.LostDevicesFromStatus(r.st), m.Name, m.DeviceSerial, r.Draft.Reason); err != nil {
			return err
		}
	}
	return nil
}

// checkDevices returns an error if a key would lose its last working device, or its last copy in quarantine.
func (r *changer) checkDevices(p *engine.ReviewedPlan) error {
	if r.stolen || r.AcceptLoss {
		return nil
	}
	return verify.NoKeyLost(p.After, strings.ReplaceAll(describe.MemberNames(r.leaving), ", ", " or "))
}
