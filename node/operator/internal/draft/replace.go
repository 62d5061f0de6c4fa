package draft

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// A Replacement is a request to replace one member. The fields are documented in package operator.
//
// A stolen member takes two plans. The first removes the member and replaces the DKEK. The second, requested with
// Retire, erases the shares of the stolen DKEK.
type Replacement struct {
	Node            string // the name or ID of the old member
	With            string // the successor's node code or member name; optional after a theft
	Stolen          bool
	Hosts           api.RekeyHosts // the members that rewrap the keys after a theft
	Escrow          []api.EscrowPerson
	EscrowThreshold int
	AcceptOutage    bool
	Retire          bool
	NoCompare       bool

	Reason     string
	NotLost    []string
	Expires    time.Duration
	AcceptLoss bool
}

// intention returns the string that identifies q's plan, so that a repeated request can find it.
func (q Replacement) intention() string {
	if q.Retire {
		return "retire the DKEK that was stolen with " + q.Node
	}
	options := sha256.Sum256(fmt.Appendf(nil, "%q %s %s %d",
		q.With, formatHosts(q.Hosts), formatPeople(q.Escrow), q.EscrowThreshold))
	if q.Stolen {
		return fmt.Sprintf("replace the stolen node %s (options %.4x)", q.Node, options)
	}
	return fmt.Sprintf("replace node %s (options %.4x)", q.Node, options)
}

// toClusterChange converts q to the more general request. It leaves Remove empty: PlanReplacement resolves q.Node.
func (q Replacement) toClusterChange() ClusterChange {
	c := ClusterChange{
		Rekey: q.Stolen, Hosts: q.Hosts, Escrow: q.Escrow, EscrowThreshold: q.EscrowThreshold, Retire: q.Retire,
		Reason: q.Reason, NotLost: q.NotLost, Expires: q.Expires, AcceptLoss: q.AcceptLoss && !q.Stolen,
		AcceptOutage: q.AcceptOutage, NoCompare: q.NoCompare,
	}
	if q.With != "" {
		c.Add = []string{q.With}
	}
	return c
}

// A replacer drafts the steps for one leaving member, old, and at most one successor. The embedded changer holds the
// request, the cluster status and the draft. Its newHolders field contains the successor, if there is one.
//
// A DKEK is identified by its key check value (KCV), so two different KCVs mean two different DKEKs.
type replacer struct {
	*changer
	old api.Endpoint
}

// PlanReplacement returns a plan that carries out q. This is the caller's previous plan for the same request if that
// can be resumed, or if it is done and still effective. Otherwise it is a new plan for the remaining work. If another
// operator is already running an equivalent plan, that plan is preferred.
func (dr *Drafter) PlanReplacement(ctx context.Context, q Replacement) (*engine.ReviewedPlan, error) {
	hasTheftOptions := q.Retire || q.Hosts != api.RekeyHosts{} || len(q.Escrow)+q.EscrowThreshold > 0
	if !q.Stolen && (q.With == "" || hasTheftOptions) {
		return nil, session.Invalidf(
			"a Replacement requires With or Stolen; Hosts, Escrow, EscrowThreshold and Retire require Stolen")
	}
	if err := q.toClusterChange().validateWaivers(); err != nil {
		return nil, err
	}
	old, st, findErr := dr.findReplaced(ctx, q)
	// An unknown name is not an error yet, because the previous plan may have removed the member.
	if findErr != nil && !errors.Is(findErr, &api.Error{Code: api.CodeNotFound}) {
		return nil, findErr
	}
	for _, m := range st.Members {
		if !m.Reachable && m.ID != old.ID && findErr == nil {
			dr.Warnf("member %s does not respond either: bring it back online, or replace it too", m.Name)
		}
	}

	// The order of q.Escrow affects the intention. A new plan sorts those people by name, so that a repeated request
	// can list them in any order. A plan from an earlier release used the request's order, which is tried first.
	sorted := q
	sorted.Escrow = sortedPeople(q.Escrow)
	intention := q.intention()
	previous, err := dr.FindPlan(ctx, intention)
	if err == nil && previous == nil && sorted.intention() != intention {
		intention = sorted.intention()
		previous, err = dr.FindPlan(ctx, intention)
	}
	if err != nil {
		return previous, err
	}
	r := &replacer{dr.newChanger(q.toClusterChange(), intention, st, previous), old}
	r.leaving, r.stolen, r.newDKEKDealt = []api.Endpoint{old}, q.Stolen, r.isRekeyed()
	if r.isStillEffective(previous) {
		return previous, nil
	} else if r.canResume() {
		return r.preferWaitingPlan(ctx, previous)
	} else if findErr != nil {
		return nil, findErr
	} else if err := r.draft(ctx); err != nil {
		return nil, err
	}

	p, err := r.NewPlan(ctx, r.Draft)
	if err != nil {
		return p, err
	} else if err := r.checkNoKeyLost(p); err != nil {
		return nil, err
	}
	return r.preferWaitingPlan(ctx, p)
}

// isStillEffective reports whether p, the previous plan, is done and its results still hold. They may not, because a
// new member can reuse the name, and a restore can undo the plan.
func (r *replacer) isStillEffective(p *engine.ReviewedPlan) bool {
	// p.Doc.KCV identifies the DKEK at the time when p was drafted. If it differs now, there has been a rekey since.
	if !r.previousDone() || (r.Retire && p.Doc.KCV != r.status.DKEK.KCV) {
		return false
	}
	// After a theft, the DKEK must also have been replaced. Either the status shows that (newDKEKDealt), or p treated
	// the member as stolen and the DKEK has changed since. A request to retire involves no further rekey.
	m, _ := p.Member(r.old.ID)
	rekeyed := r.newDKEKDealt || (m.Stolen && p.Doc.KCV != r.status.DKEK.KCV)
	noRekeyDue := !r.stolen || r.Retire || rekeyed
	// The incarnation grows with each restore or recovery, so an equal one means that neither has happened since p.
	return p.Doc.Incarnation == r.status.Cluster.Incarnation && !wire.IsMember(r.status, r.old.ID) && noRekeyDue
}

// isRekeyed reports whether the current DKEK was created after the old member left, and so is unknown to that member.
func (r *replacer) isRekeyed() bool {
	// d records the old member's device as it was when it left the cluster. d.Node is empty if there is no record.
	d := wire.LastFormerDevice(r.status, r.old.ID)
	replacedAt := r.status.DKEK.Rekey.ReplacedAt
	leftWithOtherDKEK := !wire.IsMember(r.status, r.old.ID) && d.Node != "" && d.KCV != r.status.DKEK.KCV
	return leftWithOtherDKEK && replacedAt != nil && d.Left.Before(*replacedAt)
}

// draft validates the replacement against the cluster status, and fills in the draft's members and steps.
func (r *replacer) draft(ctx context.Context) error {
	if !r.status.Restore.Possible { // the holders' shares cannot provision a device
		return r.cannotProvisionErr()
	}
	if err := r.draftMembers(ctx); err != nil {
		return err
	} else if r.successorAlreadyHolder() {
		return session.NewBlocked(session.GuardObstacle, hints.For(cause.SuccessorIsHolder),
			fmt.Errorf("%s already holds a share of the DKEK, so it cannot replace %s",
				r.newHolders[0].Name, r.old.Name))
	}

	shares, _, err := r.newShareTerms(ctx)
	switch {
	case err != nil:
		return err
	case shares.Threshold > len(shares.Holders):
		return session.NewBlocked(session.GuardObstacle,
			"bring the other share holders back online, or specify a new node with --with",
			fmt.Errorf("%d nodes must hold a DKEK share, but only %d would remain",
				shares.Threshold, len(shares.Holders)))
	case !r.Retire:
		if err := r.checkLostDevices(); err != nil {
			return err
		}
		return r.draftSteps(ctx, shares)
	case !r.isStolenDKEKReplaced():
		return session.NewBlocked(session.GuardOrder, hints.For(cause.StolenDKEKCurrent),
			fmt.Errorf("the DKEK stolen with %s is not replaced yet, or a rekey is still in progress", r.old.Name))
	}
	return r.draftRetire(shares)
}

// isStolenDKEKReplaced reports whether the old member has left without the current DKEK, and a rekey has dropped the
// keys that were wrapped under the former DKEK.
func (r *replacer) isStolenDKEKReplaced() bool {
	currentKCV, formerKCV := r.status.DKEK.KCV, r.status.DKEK.Rekey.FormerKCV
	exposed := r.removesMember() || wire.LastFormerDevice(r.status, r.old.ID).KCV == currentKCV
	return !exposed && formerKCV != "" && wire.IsRekeyStepDone(r.status, formerKCV, api.RekeyDrop)
}

// successorAlreadyHolder reports whether the successor holds a share that it did not receive through this replacement.
// The replacement would then add no holder in place of the old member.
func (r *replacer) successorAlreadyHolder() bool {
	// The share is attributed to this replacement in two cases: the previous plan already lists the old member (begun),
	// or the old member is no longer a holder or a member, so that the successor may already have taken its place.
	begun := r.Previous != nil && slices.Contains(plan.MemberEndpoints(r.Previous.Doc.Members), r.old)
	hasShare := r.newHolders != nil && r.isHolder(r.newHolders[0].ID)
	return hasShare && !begun && (r.isHolder(r.old.ID) || r.removesMember())
}
