package draft

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// An OperatorRemoval is a request to remove operators, with whatever else gives them access. The fields are documented
// in package operator.
type OperatorRemoval struct {
	Operators []string
	Successor *api.OperatorKey
	Approvals int
	Stolen    bool
	Rules     bool
	Clients   []string

	Rekey           bool
	Hosts           api.RekeyHosts
	Escrow          []api.EscrowPerson
	EscrowThreshold int
	AcceptOutage    bool
	NotLost         []string

	Reason  string
	Expires time.Duration
}

// The rounds of a removal's changes. The changes of one round may run concurrently.
const (
	roundClients = iota + 1
	roundRules
	roundApproverClients
)

// intention returns the string that identifies q's plan, so that a repeated request can find it.
func (q OperatorRemoval) intention() string {
	successor, names := cmp.Or(q.Successor, &api.OperatorKey{}), slices.Sorted(slices.Values(q.Operators))
	options := fmt.Appendf(nil, "%q %q %x %d %t %t %q %t %s %s %d %t", names, successor.Name, successor.Public,
		q.Approvals, q.Stolen, q.Rules, slices.Sorted(slices.Values(q.Clients)),
		q.Rekey, formatHosts(q.Hosts), formatPeople(q.Escrow), q.EscrowThreshold, q.AcceptOutage)
	return fmt.Sprintf("remove operator %.200s (options %.4x)", strings.Join(names, ", "), sha256.Sum256(options))
}

// rekeyRequest returns the part of q that replaces the DKEK.
func (q OperatorRemoval) rekeyRequest() ClusterChange {
	return ClusterChange{
		Rekey: true, Hosts: q.Hosts, Escrow: q.Escrow, EscrowThreshold: q.EscrowThreshold, AcceptOutage: q.AcceptOutage,
		Reason: q.Reason, NotLost: q.NotLost, Expires: q.Expires,
	}
}

func (q OperatorRemoval) validate() error {
	hasRekeyOptions := q.Hosts != api.RekeyHosts{} || len(q.Escrow)+q.EscrowThreshold != 0 || q.AcceptOutage
	switch {
	case len(q.Operators) == 0:
		return session.Invalidf("specify the operator to remove")
	case hasRekeyOptions && !q.Rekey:
		return session.Invalidf(
			"--writer, --checker, --accept-outage and the options for a new escrow require --rekey")
	case len(q.NotLost) > 0 && !q.Rekey:
		return session.Invalidf("--not-lost requires --rekey")
	}
	return nil
}

// A remover drafts the steps of an [OperatorRemoval]. An earlier plan may have done some of them.
type remover struct {
	OperatorRemoval
	*Drafter
	status   api.Status
	previous *engine.ReviewedPlan // the caller's last plan for the same request, or nil

	current, next fsm.OperatorSet      // the operators now, and after the plan
	change        plan.OperatorChange  // turns current into next
	clients       []*plan.ClientChange // the removals of those in Clients that still exist
}

// PlanOperatorRemoval returns a plan that carries out q. This is the caller's previous plan for the same request if
// that can be resumed, or if it is done and nothing is left to change. Otherwise it is a new plan for the remaining
// work. If another operator is already running an equivalent plan, that plan is preferred.
func (dr *Drafter) PlanOperatorRemoval(ctx context.Context, q OperatorRemoval) (*engine.ReviewedPlan, error) {
	if err := q.validate(); err != nil {
		return nil, err
	}
	q.Escrow = sortedPeople(q.Escrow)
	previous, err := dr.FindPlan(ctx, q.intention())
	if err != nil {
		return nil, err
	}
	st, _, err := dr.Verbs.StatusFromOtherMember(ctx, api.Endpoint{}) // no member is excluded
	if err != nil {
		return nil, err
	}
	terms := ClusterChange{Reason: q.Reason, NotLost: q.NotLost, Expires: q.Expires}
	result := dr.newChanger(terms, q.intention(), st, previous)
	if previous != nil && previous.State != api.PlanDone && previous.Refusal == nil {
		return result.preferWaitingPlan(ctx, previous)
	}

	r := &remover{OperatorRemoval: q, Drafter: dr, status: st, previous: previous}
	if result.Steps, err = r.draftAccessSteps(ctx); err != nil {
		return nil, err
	}
	if q.Rekey {
		if err := r.appendRekey(ctx, &result.Draft); err != nil {
			return nil, err
		}
	}
	if result.Steps == nil && result.previousDone() {
		return previous, nil
	}
	p, err := dr.NewPlan(ctx, result.Draft)
	if err != nil {
		return p, err
	}
	return result.preferWaitingPlan(ctx, p)
}

// draftAccessSteps returns the steps that change the operators, the rules and the clients.
//
// Removing a client needs no approvals, so it comes first. A rule can name only operators, and only its own approvers
// can change it. The successor therefore joins before the rules change, and the leavers remain until they have.
func (r *remover) draftAccessSteps(ctx context.Context) ([]plan.Terms, error) {
	if err := r.resolveOperators(ctx); err != nil {
		return nil, err
	} else if err := r.resolveClients(ctx); err != nil {
		return nil, err
	}
	rules, err := r.draftRules(ctx)
	if err != nil {
		return nil, err
	}

	var first, afterRules []plan.Terms
	for _, c := range r.clients {
		if c.Role == api.Approver && !r.Stolen { // the client may have to approve a rule
			c.Round, afterRules = roundApproverClients, append(afterRules, c)
		} else {
			c.Round, first = roundClients, append(first, c)
		}
	}
	if rules == nil || r.removesBeforeRules() {
		return slices.Concat(first, stepUnlessEmpty(r.change), rules, afterRules), nil
	}
	addition, removal := r.change, r.change
	addition.Remove, addition.Approvals = nil, r.current.Approvals
	removal.Add = nil
	return slices.Concat(first, stepUnlessEmpty(addition), rules, afterRules, stepUnlessEmpty(removal)), nil
}

func stepUnlessEmpty(c plan.OperatorChange) []plan.Terms {
	if len(c.Add)+len(c.Remove) == 0 {
		return nil
	}
	return []plan.Terms{&c}
}

// removesBeforeRules reports whether the leavers must go before the rules change. A thief could otherwise deny those
// changes, and two operators cannot have the same name.
func (r *remover) removesBeforeRules() bool {
	return r.Stolen || (r.Successor != nil && r.hasLeaverNamed(r.Successor.Name))
}

// hasLeaverNamed reports whether the request removes a current operator who has this name.
func (r *remover) hasLeaverNamed(name string) bool {
	matches := func(o fsm.Operator) bool { return o.Name == name && r.isLeaver(o) }
	return slices.ContainsFunc(r.current.Operators, matches)
}

func (r *remover) isSuccessorName(name string) bool {
	return r.Successor != nil && r.Successor.Name == name
}

func (r *remover) isSuccessor(o fsm.Operator) bool {
	return r.isSuccessorName(o.Name) && o.Fingerprint() == fsm.FingerprintOf(r.Successor.Public)
}

// isLeaver reports whether the request removes o. The successor may have a leaver's name, with a new key.
func (r *remover) isLeaver(o fsm.Operator) bool {
	isNamed := slices.Contains(r.Operators, o.Name) || slices.Contains(r.Operators, o.Fingerprint().String())
	return isNamed && !r.isSuccessor(o)
}

// resolveOperators sets r.current, r.change and r.next.
func (r *remover) resolveOperators(ctx context.Context) (err error) {
	if r.current, err = r.PinnedOperators(ctx); err != nil {
		return err
	}
	r.change = plan.OperatorChange{Approvals: cmp.Or(r.Approvals, r.current.Approvals), Stolen: r.Stolen}
	if r.change.Policy, err = retry.FetchConfirmedPolicy(r.WithTrace(ctx), r.Client); err != nil {
		return err
	}
	for _, who := range slices.Compact(slices.Sorted(slices.Values(r.Operators))) {
		i := slices.IndexFunc(r.current.Operators,
			func(o fsm.Operator) bool { return o.Name == who || o.Fingerprint().String() == who })
		switch {
		case i >= 0 && r.isLeaver(r.current.Operators[i]):
			r.change.Remove = append(r.change.Remove, r.current.Operators[i].Fingerprint().String())
		case r.previous != nil || (i < 0 && slices.Contains(r.status.DKEK.FormerOperators, who)): // already removed
		case i >= 0:
			return cause.SuccessorKeyReused.New("cannot remove %s, because the successor has the same key", who)
		default:
			return cause.UnknownOperator.New("%.80q is not an operator", who)
		}
	}
	if r.Successor != nil && !slices.ContainsFunc(r.current.Operators, r.isSuccessor) {
		r.change.Add = []plan.AddedOperator{{Name: r.Successor.Name, Public: r.Successor.Public}}
	}
	r.next = r.change.OperatorsAfter(r.current)
	return nil
}

// resolveClients sets r.clients.
func (r *remover) resolveClients(ctx context.Context) error {
	if len(r.Clients) == 0 {
		return nil
	}
	list, err := r.Client.ClientList(r.WithTrace(ctx))
	if err != nil {
		return err
	}
	missing := slices.Clone(r.Clients)
	for _, c := range list.Clients {
		matches := func(who string) bool { return who == c.Name || who == c.Fingerprint }
		if !slices.ContainsFunc(r.Clients, matches) {
			continue
		}
		missing = slices.DeleteFunc(missing, matches)
		before := &plan.Permissions{Prefixes: c.Prefixes, Verbs: c.Verbs, Limits: c.Limits, EndsAt: c.EndsAt}
		for i := range before.Limits {
			before.Limits[i].Used = 0 // a counter, which is no part of the permissions
		}
		r.clients = append(r.clients, &plan.ClientChange{
			Name: c.Name, Fingerprint: c.Fingerprint, Role: c.Role, Auth: c.Auth, Login: c.Login, Before: before,
		})
	}
	// After a typo, the leaver would retain access. But an earlier plan may have removed the client.
	for _, who := range missing {
		if r.previous == nil && r.change.Remove != nil {
			return cause.ClientToRemoveAbsent.New("%.80q is not a client", who)
		}
		r.Notef("there is no client %.80q any more", who)
	}
	return nil
}

// appendRekey appends the steps that replace the DKEK to d. An obstacle to the rekey must not delay the removal, so
// if d has other steps, an obstacle only causes a warning and the rekey is left out.
func (r *remover) appendRekey(ctx context.Context, d *engine.Draft) error {
	for _, p := range r.Escrow {
		isLeaver := slices.Contains(r.Operators, p.Name) || r.hasLeaverNamed(p.Name)
		if isLeaver && !r.isSuccessorName(p.Name) {
			return session.Invalidf("%s leaves, and must not receive a share of the new DKEK: omit that person", p.Name)
		}
		if r.isStolenEscrowKey(p.Recipient) {
			return cause.EscrowKeyStolen.Wrap(session.Invalidf(
				"the escrow key for %s may have been stolen too, and must not receive a share of the new DKEK", p.Name))
		}
	}
	// A changer assumes that its previous plan performed the most recent rekey, so a plan without one is not passed.
	previous := r.previous
	if previous != nil && plan.FindTerms[*plan.Drop](previous.Steps) == nil {
		previous = nil
	}
	rekey := r.newChanger(r.rekeyRequest(), d.Intention, r.status, previous)
	rekey.removesOperator = true
	err := rekey.draftChange(ctx)
	switch obstacle := cmp.Or(err, rekey.joinOnlyErr); {
	case obstacle == nil:
		d.Members, d.Steps = rekey.Members, append(d.Steps, rekey.Steps...)
	case d.Steps == nil || ctx.Err() != nil || errors.Is(obstacle, session.ErrInvalid):
		return obstacle
	default:
		r.Warnf("this plan does not replace the DKEK: %v", obstacle)
		if hint := session.Hint(obstacle); hint != "" {
			r.Notef("before the DKEK can be replaced: %s", hint)
		}
	}
	return nil
}

// isStolenEscrowKey reports whether the request follows a theft, and an escrow lists recipient as a leaver's key.
func (r *remover) isStolenEscrowKey(recipient string) bool {
	if !r.Stolen {
		return false
	}
	for _, files := range r.status.DKEK.Files {
		for name, recorded := range files.Recipients {
			// An escrow from after the removal has the key of a successor, who may have the same name.
			hasLeft := slices.Contains(r.Operators, name) && slices.Contains(files.FormerOperators, name)
			if recorded == recipient && (hasLeft || r.hasLeaverNamed(name)) {
				return true
			}
		}
	}
	return false
}
