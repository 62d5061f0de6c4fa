package draft

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// A changer drafts the steps that change the members, the shares and the DKEK. It works from the status reported by a
// single node, which may be malicious, so everything derived from that status is subject to the approvers' review.
type changer struct {
	ClusterChange // the request: Add, Remove, DKEK, Rekey, Retire, AcceptLoss and others
	engine.Draft  // the resulting Members and Steps, and Previous, the caller's last plan for the same request
	*Drafter

	status       api.Status
	leaving      []api.Endpoint   // the members to remove; Fingerprint is empty if one has left and its key is unknown
	newHolders   []plandoc.Member // the nodes specified in Add
	source       *plan.Source     // non-nil if the DKEK is imported from files
	firstEscrow  *plan.Escrow     // non-nil if the plan must create this escrow unless the cluster has one
	stolen       bool             // the leaving members were stolen
	newDKEKDealt bool             // the current DKEK is already the result of the requested rekey
	forceReshare bool             // reshare even if the holders and the threshold are unchanged

	// removesOperator is true if the rekey is part of an operator's removal, and so must withdraw that person's access.
	removesOperator bool

	// joinOnlyErr is set if the caller cannot run the rekey, because another one waits for its first approvals, or
	// because the caller is not in the new escrow. The draft can then only join another operator's plan.
	joinOnlyErr error
}

func (dr *Drafter) newChanger(
	q ClusterChange, intention string, st api.Status, previous *engine.ReviewedPlan,
) *changer {
	st.DKEK.Rekey = cmp.Or(st.DKEK.Rekey, &api.Rekey{Step: api.RekeyDone}) // treat "never rekeyed" as "done"
	draft := engine.Draft{Intention: intention, Reason: q.Reason, Lifetime: q.Expires, Previous: previous}
	draft.NotLost = q.NotLost
	return &changer{ClusterChange: q, Draft: draft, Drafter: dr, status: st}
}

// canResume reports whether the previous plan can be continued for this request. All of these must hold:
//
//   - The plan is unfinished, and has no Refusal, which is a reason why it cannot continue.
//   - If it retires a DKEK, no further rekey has changed the check value since it was drafted.
//   - It agrees with the request on accepting an outage, and on comparing backups.
//   - If a member has yet to be removed, the plan and the request agree on whether a key may lose its last device.
func (r *changer) canResume() bool {
	p := r.Previous
	if p == nil || p.State == api.PlanDone || p.Refusal != nil || (r.Retire && p.Doc.KCV != r.status.DKEK.KCV) {
		return false
	}
	if refill := plan.FindTerms[*plan.Refill](p.Steps); refill != nil && refill.AcceptOutage != r.AcceptOutage {
		return false
	}
	if retire := plan.FindTerms[*plan.Retire](p.Steps); retire != nil && retire.NoCompare != r.NoCompare {
		return false
	}
	return p.AcceptsLoss() == r.AcceptLoss || !r.removesMember() // AcceptLoss matters only until the removal
}

// removesMember reports whether any of the leaving nodes is still a member.
func (r *changer) removesMember() bool {
	return slices.ContainsFunc(r.leaving, func(m api.Endpoint) bool { return wire.IsMember(r.status, m.ID) })
}

func (r *changer) isLeaving(id string) bool {
	return slices.ContainsFunc(r.leaving, func(m api.Endpoint) bool { return m.ID == id })
}

func (r *changer) isHolder(id string) bool {
	return slices.ContainsFunc(r.status.DKEK.Holders, func(h api.ShareHolder) bool { return h.Node == id })
}

// cannotProvisionErr returns the error for a cluster that cannot provision a device (Restore.Possible is false).
func (r *changer) cannotProvisionErr() error {
	advice := hints.For(cause.CannotProvision)
	// Recovery describes how the keys could be recovered now. If that is not through the shares, use its advice.
	if way := r.status.DKEK.Recovery; way != nil && way.Way != api.ByShares {
		advice = way.Advice
		if way.Way == api.ByReshare {
			advice += "; " + hints.For(cause.SharesOnlyInEscrow)
		}
	}
	return session.NewBlocked(session.GuardObstacle, advice,
		errors.New("the cluster cannot provision a device now: "+r.status.Restore.Why))
}

// draftMembers fills in r.Members and r.newHolders. It starts from the members that the caller has pinned (r.Trust),
// after unpinning the leaving nodes that are already gone and refreshing the rest.
func (r *changer) draftMembers(ctx context.Context) error {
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
		return nil // retiring a DKEK neither adds nor removes members
	}
	for _, old := range r.leaving {
		if old.Fingerprint != "" {
			r.Members = append(r.Members, plandoc.Member{Endpoint: old, Leaves: true, Stolen: r.stolen})
		}
	}
	return r.draftNewHolders(ctx)
}

// draftNewHolders resolves each entry of r.Add and appends it to r.newHolders. An entry is a member's name, or the
// code that "nodectl node setup" printed on a new node. Nodes that have yet to join are also added to r.Members, and
// checked for problems. Every new holder is marked with Joins, even if it is already a member.
func (r *changer) draftNewHolders(ctx context.Context) error {
	var codes []nodecode.Code
	for _, text := range r.Add {
		code, parseErr := nodecode.Parse(text) // fails for a member's name, which is matched first
		i := slices.IndexFunc(r.Members, func(m plandoc.Member) bool {
			return !m.Leaves && (m.Name == text || m.Fingerprint == code.Fingerprint.String())
		})
		switch {
		case i >= 0 && r.Members[i].Joins:
			return session.Invalidf("node %s is specified twice", r.Members[i].Name)
		case i >= 0: // already a member, but shown as new in the review because approvers may not have pinned it
			r.Members[i].Joins = true
		case parseErr != nil:
			return cause.NodeCodeMissing.Wrap(
				session.Invalidf("the new node must be a member's name or a node code: %w", parseErr))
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

// newShareTerms returns the holders and the threshold of the next sharing. It also returns the cluster's policy, with
// only Threshold set, for use by chooseThreshold.
//
// Unless the request names the holders, they are the new holders, and the current holders that stay and are reachable.
// If r.Retire is set, the unreachable ones are included too. The threshold is the current one, raised if necessary to
// the policy's minimum.
func (r *changer) newShareTerms(ctx context.Context) (s plan.ShareTerms, _ fsm.Policy, _ error) {
	for _, m := range r.Members {
		holds := func(h api.ShareHolder) bool { return h.Node == m.ID && (h.Reachable || r.Retire) }
		getsShare := m.Joins || slices.ContainsFunc(r.status.DKEK.Holders, holds)
		if len(r.Holders) > 0 {
			getsShare = slices.Contains(r.Holders, m.Name) || slices.Contains(r.Holders, m.ID)
		}
		if getsShare && !m.Leaves {
			s.Holders = append(s.Holders, m.ID)
		}
	}
	if len(r.Holders) > 0 && len(s.Holders) != len(r.Holders) {
		return s, fsm.Policy{}, session.Invalidf("each --holder must be a different one of the members %s",
			describe.MemberNames(plan.MemberEndpoints(plan.WithoutLeavers(r.Members))))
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

// draftSteps adds the steps that remain to be done. A rekey deals the new DKEK to the existing holders, so it comes
// after the membership changes.
func (r *changer) draftSteps(ctx context.Context, shares plan.ShareTerms) (err error) {
	const early, late = true, false // see isRemovedEarly
	r.draftRemovals(early)
	for _, m := range r.newHolders {
		r.addStepIf(!wire.IsMember(r.status, m.ID), &plan.Join{Node: m.ID})
	}
	// If the shares are lost, they must be restored from files before any device can be provisioned.
	r.addStepIf(r.source != nil, &plan.Reshare{ShareTerms: shares, From: r.source})
	for _, m := range r.Members {
		r.addStepIf(r.provisions(m), &plan.Provision{Node: m.ID})
	}
	needsReshare := r.source == nil && (r.forceReshare || !shares.MatchesSharing(r.status.DKEK))
	r.addStepIf(needsReshare, &plan.Reshare{ShareTerms: shares})
	r.draftRemovals(late)
	r.addStepIf(r.firstEscrow != nil && r.status.DKEK.Escrow == nil, r.firstEscrow)
	if r.Rekey {
		err = r.draftRekey(ctx, shares)
	}
	r.addStepIf(r.Steps != nil, &plan.Backup{})
	return err
}

// provisions reports whether the plan provisions m's device. It does if the device has no DKEK and m is a new holder.
// If the request specifies DKEK files, it also provisions the blank devices of the remaining holders.
func (r *changer) provisions(m plandoc.Member) bool {
	d := wire.MemberDevice(r.status, m.ID)
	if d.KCV != "" {
		return false
	}
	return m.Joins || (r.DKEK != nil && !m.Leaves && r.isHolder(m.ID) && d.State == string(hsm.Blank))
}

// draftRemovals adds the removals that precede the joins if early is true, and the other removals if it is false.
func (r *changer) draftRemovals(early bool) {
	for _, old := range r.leaving {
		r.addStepIf(old.Fingerprint != "" && r.isRemovedEarly(old) == early,
			&plan.Remove{Node: old.ID, AcceptLoss: r.AcceptLoss})
	}
}

// isRemovedEarly reports whether old is removed before the new nodes join (early), rather than after the reshare
// (late). The first rule that matches decides:
//
//   - Early if old was stolen, or if a new node needs its name or address.
//   - Late if old is reachable, because its vote helps the cluster to tolerate a failure during the change.
//   - Late if old is a holder and the shares must first be restored from files. The nodes refuse to remove a holder
//     while there are too few shares.
//   - Early in all other cases, because an unreachable voter only enlarges the quorum.
//
// An early removal still waits for the plan's approvals, unless old was stolen.
func (r *changer) isRemovedEarly(old api.Endpoint) bool {
	stays := slices.ContainsFunc(r.status.Members, func(m api.Member) bool {
		return m.ID == old.ID && (m.Reachable || (r.source != nil && r.isHolder(m.ID)))
	})
	conflicts := func(m plandoc.Member) bool { return m.Name == old.Name || m.Address == old.Address }
	return !stays || r.stolen || slices.ContainsFunc(r.newHolders, conflicts)
}

// checkLostDevices returns an error if the plan would provision a lost device, or begin a rekey while a member uses
// one. The check is skipped after a theft, because the removal and the reshare are urgent. Such a plan is refused only
// when it reaches the later steps.
func (r *changer) checkLostDevices() error {
	if r.stolen {
		return nil
	}
	beginsRekey := r.Rekey && !r.newDKEKDealt
	for _, m := range r.Members {
		getsDKEK := beginsRekey || r.provisions(m)
		if m.Leaves || !getsDKEK {
			continue
		}
		lost := safety.LostDevicesFromStatus(r.status)
		if err := verify.DeviceNotLost(lost, m.Name, m.DeviceSerial, r.Draft.NotLost); err != nil {
			return err
		}
	}
	return nil
}

// checkNoKeyLost returns an error if a key would have no working device in p.After, the predicted state after the plan.
// It also fails if a leaving member may have the last copy of a quarantined key, for which the cluster has no wrapped
// key. The check is skipped after a theft, or if the request accepts the loss.
func (r *changer) checkNoKeyLost(p *engine.ReviewedPlan) error {
	if r.stolen || r.AcceptLoss {
		return nil
	}
	return verify.NoKeyLost(p.After, strings.ReplaceAll(describe.MemberNames(r.leaving), ", ", " or "))
}
