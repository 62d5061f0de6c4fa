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
	status       api.Status
	leaving      []api.Endpoint   // one has no Fingerprint if it has left, and its key is no longer known
	newHolders   []plandoc.Member // those of Add
	source       *plan.Source     // set if the shares come from files
	stolen       bool             // the leaving members were stolen
	rekeyed      bool             // the DKEK in force is already the new one
	forceReshare bool             // the shares are replaced even if holders and threshold stay

	// openRekeyErr is set if another rekey waits for its first approvals. The draft can then only join that plan.
	openRekeyErr error
}

func (dr *Drafter) newChanger(q ClusterChange, intention string, st api.Status, previous *engine.ReviewedPlan) *changer {
	st.DKEK.Rekey = cmp.Or(st.DKEK.Rekey, &api.Rekey{Step: api.RekeyDone}) // no rekey counts as a finished one
	draft := engine.Draft{Intention: intention, Reason: q.Reason, Lifetime: q.Expires, Previous: previous}
	return &changer{ClusterChange: q, Draft: draft, Drafter: dr, status: st}
}

// canResume reports whether the earlier plan is unfinished, and can go on.
func (r *changer) canResume() bool {
	p := r.Previous
	if p == nil || p.State == api.PlanDone || p.Refusal != nil || r.Retire && p.Doc.KCV != r.status.DKEK.KCV {
		return false
	}
	return p.AcceptsLoss() == r.AcceptLoss || !r.removesMember() // AcceptLoss matters only until the removal
}

func (r *changer) removesMember() bool {
	return slices.ContainsFunc(r.leaving, func(m api.Endpoint) bool { return wire.IsMember(r.status, m.ID) })
}

func (r *changer) isLeaving(id string) bool {
	return slices.ContainsFunc(r.leaving, func(m api.Endpoint) bool { return m.ID == id })
}

func (r *changer) isHolder(id string) bool {
	return slices.ContainsFunc(r.status.DKEK.Holders, func(h api.ShareHolder) bool { return h.Node == id })
}

// supportsPlans is false for a member that runs release 0.3.0 or an older one. Those read up to command version 10.
func (r *changer) supportsPlans(id string) bool {
	return !slices.ContainsFunc(r.status.Members, func(m api.Member) bool { return m.ID == id && m.ReadsTo <= 10 })
}

// cannotProvisionErr is the error for a status without Restore.Possible.
func (r *changer) cannotProvisionErr() error {
	advice := "mend what nodectl cluster diagnose finds, and give the same command again"
	if way := r.status.DKEK.Recovery; way != nil && way.Way != api.ByShares {
		advice = way.Advice
	}
	return session.NewBlocked(session.GuardObstacle, advice, errors.New("no device can be filled now: "+r.status.Restore.Why))
}

// draftMembers lists the members with their devices, and finds the spares, which the command takes with this flag.
func (r *changer) draftMembers(ctx context.Context, flag string) error {
	if err := r.checkMemberSinks(); err != nil {
		return err
	}
	for _, old := range r.leaving {
		if !wire.IsMember(r.status, old.ID) {
			r.Trust.Unpin(ctx, old)
		}
	}
	if err := r.Trust.Refresh(ctx); err != nil {
		return err
	}
	for _, pinned := range r.Trust.Members() {
		if d := wire.MemberDevice(r.status, pinned.ID); !r.isLeaving(pinned.ID) {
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
	return r.draftNewHolders(ctx, flag)
}

func (r *changer) draftNewHolders(ctx context.Context, flag string) error {
	var codes []nodecode.Code
	canAdmit := slices.ContainsFunc(r.Members, func(m plandoc.Member) bool { return !m.Leaves && r.supportsPlans(m.ID) })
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
		case !canAdmit:
			return session.NewBlocked(session.GuardObstacle,
				"upgrade a member, or let the new node join with a token (docs/tasks/members.md) "+
					"and give "+flag+" its name",
				errors.New("members of release 0.3.0 or older cannot admit a node by a plan"))
		default:
			i, codes = len(r.Members), append(codes, code)
			r.Members = append(r.Members, joiningMember(code))
		}
		r.newHolders = append(r.newHolders, r.Members[i])
	}
	if codes == nil {
		return nil
	}
	return r.checkPrepared(ctx, r.status.RequireAudit, codes...)
}

// newShareTerms returns the holders that stay and answer, and the spares. It never lowers the threshold.
func (r *changer) newShareTerms(ctx context.Context) (s plan.ShareTerms, _ fsm.Policy, _ error) {
	for _, m := range r.Members {
		holds := func(h api.ShareHolder) bool { return h.Node == m.ID && (h.Reachable || r.Retire) }
		if m.Joins || !m.Leaves && slices.ContainsFunc(r.status.DKEK.Holders, holds) {
			s.Holders = append(s.Holders, m.ID)
		}
	}
	shown, err := r.Client.PolicyShow(r.WithTrace(ctx))
	policy := fsm.Policy{Threshold: shown.Threshold}
	s.Threshold = max(r.status.DKEK.Threshold, policy.LeastThreshold(len(s.Holders)))
	return s, policy, err
}

func (r *changer) addStepIf(condition bool, s plan.Terms) {
	if condition {
		r.Steps = append(r.Steps, s)
	}
}

// draftSteps adds the steps that are left. A deal keeps the present holders, so the rekey comes last.
func (r *changer) draftSteps(ctx context.Context, shares plan.ShareTerms) (err error) {
	r.draftRemovals(true)
	for _, m := range r.newHolders {
		r.addStepIf(!wire.IsMember(r.status, m.ID), &plan.Join{Node: m.ID})
	}
	r.addStepIf(r.source != nil, &plan.Reshare{ShareTerms: shares, From: r.source}) // no device can be filled before that
	for _, m := range r.Members {
		r.addStepIf(r.provisions(m), &plan.Provision{Node: m.ID})
	}
	r.addStepIf(r.source == nil && (r.forceReshare || !shares.MatchesSharing(r.status.DKEK)), &plan.Reshare{ShareTerms: shares})
	r.draftRemovals(false)
	if r.Rekey {
		err = r.draftRekey(ctx, shares)
	}
	r.addStepIf(r.Steps != nil, &plan.Backup{})
	return err
}

// provisions reports whether the plan provisions a member's device: that of a spare, or of a holder after a loss of shares.
func (r *changer) provisions(m plandoc.Member) bool {
	d := wire.MemberDevice(r.status, m.ID)
	return d.KCV == "" && (m.Joins || r.DKEK != nil && !m.Leaves && r.isHolder(m.ID) && d.State == string(hsm.Blank))
}

func (r *changer) draftRemovals(early bool) {
	for _, old := range r.leaving {
		r.addStepIf(old.Fingerprint != "" && r.isRemovedEarly(old) == early, &plan.Remove{Node: old.ID, AcceptLoss: r.AcceptLoss})
	}
}

// isRemovedEarly reports whether a member is removed before the spares join. A dead voter only raises the majority, but
// the nodes keep a holder while shares are short. A voter that runs stays until the end, since the cluster would
// tolerate one failure less without it, unless it is stolen, or a spare needs its name or address.
func (r *changer) isRemovedEarly(old api.Endpoint) bool {
	stays := slices.ContainsFunc(r.status.Members, func(m api.Member) bool {
		return m.ID == old.ID && (m.Reachable || r.source != nil && r.isHolder(m.ID))
	})
	conflicts := func(m plandoc.Member) bool { return m.Name == old.Name || m.Address == old.Address }
	return !stays || r.stolen || slices.ContainsFunc(r.newHolders, conflicts)
}

// checkLostDevices returns an error if the plan would provision a lost device, or begin a rekey while a member uses
// one. After a theft, the removal and the reshare must not wait for that, so only the later steps are refused.
func (r *changer) checkLostDevices() error {
	if r.stolen {
		return nil
	}
	beginsRekey := r.Rekey && !r.rekeyed
	for _, m := range r.Members {
		getsDKEK := beginsRekey || r.provisions(m)
		if m.Leaves || !getsDKEK {
			continue
		}
		if err := verify.DeviceNotLost(safety.LostDevicesFromStatus(r.status), m.Name, m.DeviceSerial, r.Draft.Reason); err != nil {
			return err
		}
	}
	return nil
}

// checkNoKeyLost returns an error if a key would lose its last working device, or its last copy in quarantine.
func (r *changer) checkNoKeyLost(p *engine.ReviewedPlan) error {
	if r.stolen || r.AcceptLoss {
		return nil
	}
	return verify.NoKeyLost(p.After, strings.ReplaceAll(describe.MemberNames(r.leaving), ", ", " or "))
}
