package draft

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/nodecode"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// Replacement says which member is replaced, and how. Package operator explains the fields.
type Replacement struct {
	Node            string
	With            string
	Stolen          bool
	Hosts           api.RekeyHosts
	Escrow          []api.EscrowPerson
	EscrowThreshold int
	Retire          bool

	Reason     string
	Expires    time.Duration
	AcceptLoss bool
}

// intention returns the text by which the same request finds its plan again.
func (q Replacement) intention() string {
	if q.Retire {
		return "retire the DKEK that was stolen with " + q.Node
	}
	options := sha256.Sum256(fmt.Appendf(nil, "%q %q %q %d", q.With, q.Hosts, q.Escrow, q.EscrowThreshold))
	if q.Stolen {
		return fmt.Sprintf("replace the stolen node %s (options %.4x)", q.Node, options)
	}
	return fmt.Sprintf("replace node %s (options %.4x)", q.Node, options)
}

// replacer drafts the plan of a replacement. The status is one node's word, so all that follows from it is reviewed.
type replacer struct {
	Replacement
	engine.Draft
	*Drafter
	st    api.Status
	old   api.Endpoint   // without a Fingerprint if it has left, and its key is no longer known
	spare plandoc.Member // zero if there is none
}

// PlanReplacement returns the caller's earlier plan for the same replacement if that is done or can go on, and
// otherwise a new plan for what is left.
func (dr *Drafter) PlanReplacement(ctx context.Context, q Replacement) (*engine.Reviewed, error) {
	hasTheftOptions := q.Retire || q.Hosts != api.RekeyHosts{} || len(q.Escrow)+q.EscrowThreshold > 0
	if !q.Stolen && (q.With == "" || hasTheftOptions) {
		return nil, session.Invalid(
			"unless a node is stolen, its replacement needs With, and has no hosts, escrow or retire")
	}
	old, st, findErr := dr.findReplaced(ctx, q)
	if findErr != nil && !errors.Is(findErr, &api.Error{Code: api.CodeNotFound}) { // a plan may have removed it
		return nil, findErr
	}
	for _, m := range st.Members {
		if !m.Reachable && m.ID != old.ID && findErr == nil {
			dr.Warn("member %s does not answer either: bring it back, or replace it too", m.Name)
		}
	}
	earlier, err := dr.FindPlan(ctx, q.intention())
	r := &replacer{Replacement: q, Drafter: dr, st: st, old: old}
	r.st.DKEK.Rekey = cmp.Or(st.DKEK.Rekey, &api.Rekey{Step: api.RekeyDone}) // no rekey counts as a finished one
	if err != nil || r.continues(earlier) {
		return earlier, err
	} else if findErr != nil {
		return nil, findErr
	}
	r.Draft = engine.Draft{Intention: q.intention(), Reason: q.Reason, Lifetime: q.Expires, Earlier: earlier}
	if err := r.draft(ctx); err != nil {
		return nil, err
	}
	p, err := dr.NewPlan(ctx, r.Draft)
	if err == nil && !q.Stolen && !q.AcceptLoss {
		if err := verify.NoKeyLost(p.After, old.Name); err != nil {
			return nil, err
		}
	}
	return p, err
}

// continues reports whether an earlier plan still stands for this request. A name can be used again, and a restore
// can undo a plan.
func (r *replacer) continues(p *engine.Reviewed) bool {
	if p == nil || r.Retire && p.Doc.KCV != r.st.DKEK.KCV {
		return false
	} else if p.State != api.PlanDone {
		// Another AcceptLoss needs a new plan, but only until the member is removed.
		return p.Refusal == nil && (p.AcceptsLoss() == r.removal().AcceptLoss || !wire.IsMember(r.st, r.old.ID))
	}
	// A finished plan stands for as long as its results do.
	m, _ := p.Member(r.old.ID)
	rekeyed := r.isRekeyed() || m.Stolen && p.Doc.KCV != r.st.DKEK.KCV
	noRekeyDue := !r.Stolen || r.Retire || rekeyed
	return p.Doc.Incarnation == r.st.Cluster.Incarnation && !wire.IsMember(r.st, r.old.ID) && noRekeyDue
}

// isRekeyed reports whether the DKEK in force is one that the old member cannot have seen.
func (r *replacer) isRekeyed() bool {
	d := wire.LastDeviceOf(r.st, r.old.ID)
	replacedAt := r.st.DKEK.Rekey.ReplacedAt
	leftWithOtherDKEK := !wire.IsMember(r.st, r.old.ID) && d.Node != "" && d.KCV != r.st.DKEK.KCV
	return leftWithOtherDKEK && replacedAt != nil && d.Left.Before(*replacedAt)
}

func (r *replacer) draft(ctx context.Context) error {
	if !r.st.Restore.Possible {
		advice := "mend what nodectl cluster diagnose finds, and give the same command again"
		if way := r.st.DKEK.Recovery; way != nil && way.Way != api.ByShares {
			advice = way.Advice
		}
		return session.Block(session.GuardObstacle, advice,
			errors.New("no device can be filled now: "+r.st.Restore.Why))
	}
	if err := r.draftMembers(ctx); err != nil {
		return err
	} else if r.spareAddsNoHolder() {
		return session.Block(session.GuardObstacle,
			"give --with a new machine, or a member without a share; to go on with one "+
				"member less, use nodectl cluster remove, or --stolen without --with after a theft",
			fmt.Errorf("%s already holds a share, so it cannot take the place of %s", r.spare.Name, r.old.Name))
	}
	shares, err := r.newShares(ctx)
	if err != nil {
		return err
	} else if r.Retire {
		return r.draftRetire(shares)
	}
	add := func(when bool, s plan.Terms) {
		if when {
			r.Steps = append(r.Steps, s)
		}
	}
	removes := r.old.Fingerprint != ""
	// A dead voter only raises the majority, and Restore.Possible says that the other shares are enough. A voter that
	// runs stays until the end, since the cluster would tolerate one failure less without it. But it goes first
	// if it is stolen, or the spare needs its name or address.
	runs := slices.ContainsFunc(r.st.Members, func(m api.Member) bool { return m.ID == r.old.ID && m.Reachable })
	first := !runs || r.Stolen || r.spare.Name == r.old.Name || r.spare.Address == r.old.Address
	add(removes && first, r.removal())
	add(r.spare.Joins && !wire.IsMember(r.st, r.spare.ID), &plan.Join{Node: r.spare.ID})
	add(r.spare.Joins && wire.DeviceOf(r.st, r.spare.ID).KCV == "", &plan.Provision{Node: r.spare.ID})
	add(!shares.InForce(r.st.DKEK), &plan.Reshare{ShareTerms: shares})
	add(removes && !first, r.removal())
	if r.Stolen {
		err = r.draftRekey(ctx, shares)
	}
	add(r.Steps != nil, &plan.Backup{})
	return err
}

func (r *replacer) removal() *plan.Remove {
	return &plan.Remove{Node: r.old.ID, AcceptLoss: r.AcceptLoss && !r.Stolen}
}

// spareAddsNoHolder reports whether the spare has a share that it did not get in place of the old member.
func (r *replacer) spareAddsNoHolder() bool {
	holds := func(id string) bool {
		return slices.ContainsFunc(r.st.DKEK.Holders, func(h api.ShareHolder) bool { return h.Node == id })
	}
	begun := r.Earlier != nil && slices.Contains(plan.EndpointsOf(r.Earlier.Doc.Members), r.old)
	return holds(r.spare.ID) && !begun && (holds(r.old.ID) || wire.IsMember(r.st, r.old.ID))
}

// draftMembers lists the members with their devices, and finds the spare.
func (r *replacer) draftMembers(ctx context.Context) error {
	if !wire.IsMember(r.st, r.old.ID) {
		r.Trust.Unpin(ctx, r.old)
	}
	if err := r.Trust.Refresh(ctx); err != nil {
		return err
	}
	code, codeErr := nodecode.Parse(r.With)
	for _, pinned := range r.Trust.Members() {
		if pinned.ID == r.old.ID {
			continue
		}
		d := wire.DeviceOf(r.st, pinned.ID)
		m := plandoc.Member{Endpoint: pinned, DeviceKind: d.Kind, DeviceSerial: d.Serial}
		// The review shows a spare as new even if it has joined, since the approvers may not have it pinned.
		m.Joins = !r.Retire && (m.Name == r.With || m.Fingerprint == code.Fingerprint.String())
		r.Members = append(r.Members, m)
		if m.Joins {
			r.spare = m
		}
	}
	if r.old.Fingerprint != "" && !r.Retire {
		r.Members = append(r.Members, plandoc.Member{Endpoint: r.old, Leaves: true, Stolen: r.Stolen})
	}
	switch {
	case r.With == "" || r.spare.ID != "" || r.Retire:
		return nil
	case codeErr != nil:
		return session.Invalid("the new node is neither a member nor the code that nodectl node setup printed: %w",
			codeErr)
	case !slices.ContainsFunc(r.Members, func(m plandoc.Member) bool { return !m.Leaves && r.knowsPlans(m.ID) }):
		return session.Block(session.GuardObstacle,
			"upgrade a member, or let the new node join with a token (docs/tasks/members.md) "+
				"and give --with its name",
			errors.New("members of release 0.3.0 or older cannot admit a node by a plan"))
	}
	r.spare = joiningMember(code)
	r.Members = append(r.Members, r.spare)
	return r.checkPrepared(ctx, code)
}

// knowsPlans is false for a member that runs release 0.3.0 or an older one. Those read up to command version 10.
func (r *replacer) knowsPlans(id string) bool {
	return !slices.ContainsFunc(r.st.Members, func(m api.Member) bool { return m.ID == id && m.ReadsTo <= 10 })
}

// newShares returns the holders that stay and answer, and the spare. It never lowers the threshold.
func (r *replacer) newShares(ctx context.Context) (s plan.ShareTerms, _ error) {
	for _, m := range r.Members {
		holds := func(h api.ShareHolder) bool { return h.Node == m.ID && (h.Reachable || r.Retire) }
		if m == r.spare || !m.Leaves && slices.ContainsFunc(r.st.DKEK.Holders, holds) {
			s.Holders = append(s.Holders, m.ID)
		}
	}
	policy, err := r.Client.PolicyShow(r.Traced(ctx))
	s.Threshold = max(r.st.DKEK.Threshold, fsm.Policy{Threshold: policy.Threshold}.LeastThreshold(len(s.Holders)))
	if err == nil && s.Threshold > len(s.Holders) {
		err = session.Block(session.GuardObstacle, "bring the other holders back, or name a new machine with --with",
			fmt.Errorf("%d holders are needed, and only %d would remain", s.Threshold, len(s.Holders)))
	}
	return s, err
}
