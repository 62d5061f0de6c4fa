package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

// Warnings about a new policy.
const (
	allMustApprove = "all operators must approve from then on: if one of them loses their key, " +
		"no ceremony and no restore can ever be approved again"
	dualControlEnds = "it turns dual control off: one operator can then add clients and nodes, and destroy a key at once"
)

// Govern opens the ceremony that changes the operators, the number of approvals or the policy, and approves it.
// Remove takes names too. A Number of 0 is the pinned set. With IfChanged, operators to add may be there already,
// and a request that changes nothing returns [ErrUnchanged].
//
// A Policy replaces every setting but a nil DualControl, so start from the client's PolicyShow. Without one, the
// policy is as a node reports it. Nothing verifies that, so an event shows the whole policy that is signed.
func (op *Operator) Govern(ctx context.Context, q api.GovernRequest) (api.Ceremony, error) {
	return op.open(ctx, func(set fsm.OperatorSet) (intent, error) {
		policy, err := op.client.PolicyShow(op.traced(ctx))
		if err != nil {
			return intent{}, err
		}
		present := policy
		if q.Policy != nil {
			dualControl := cmp.Or(q.Policy.DualControl, policy.DualControl)
			policy = *q.Policy
			policy.DualControl = dualControl
		}
		next, err := proposed(set, &q)
		if err != nil {
			return intent{}, err
		}
		check := func(o *fsm.Open) error {
			if o.Govern.Number != q.Number {
				return fmt.Errorf("the node would change operator set %d, not %d", o.Govern.Number, q.Number)
			}
			got := next
			got.Approvals, got.Operators = o.Proposal.Approvals, o.Proposal.Operators
			if got.Digest() != next.Digest() {
				return errors.New("the node proposes other operators or approvals than you asked for")
			}
			return checkPolicy(policy, o.Proposal)
		}
		renumbered := set
		renumbered.Number = next.Number
		q.IfChanged = q.IfChanged && renumbered.Digest() == next.Digest() && samePolicy(policy, present)
		if !q.IfChanged {
			op.announceProposal(ctx, set, next, q.Remove, policy)
		}
		confirm := func(ctx context.Context, _ *fsm.Open) error {
			if q.IfChanged { // a node has opened it all the same
				op.announceProposal(ctx, set, next, q.Remove, policy)
			}
			return nil
		}
		send := sending(op.client.OperatorGovern, q)
		return intent{
			kind: fsm.CeremonyGovern, terms: q.CeremonyTerms, send: send, check: check, unchanged: q.IfChanged,
			confirm: confirm,
		}, nil
	})
}

// announceProposal reports the consequences of replacing set by next.
func (op *Operator) announceProposal(
	ctx context.Context, set, next fsm.OperatorSet, removed []string, policy api.Policy,
) {
	if len(removed) > 0 {
		for _, warning := range describe.Stranded(ctx, op.client, set, next.Operators) {
			op.warn("%s", warning)
		}
		for _, row := range describe.LeftBy(ctx, op.client, removed) {
			op.say("%s: %s", row[0], row[1])
		}
	}
	if next.Approvals > 1 && next.Approvals == len(next.Operators) {
		op.warn(allMustApprove)
	}
	if describe.HasDualControl(policy) && next.Approvals == 1 {
		op.warn(describe.OneApproval)
	}
	op.say("policy from then on: %s", describe.Policy(policy))
}

// proposed returns the set that a request leads to. Operators to remove may be given by name;
// proposed replaces the names in the request with fingerprints.
func proposed(set fsm.OperatorSet, request *api.GovernRequest) (fsm.OperatorSet, error) {
	next := fsm.OperatorSet{Cluster: set.Cluster, Number: set.Number + 1, Approvals: set.Approvals}
	if request.Approvals != 0 {
		next.Approvals = request.Approvals
	}
	request.Remove = slices.Clone(request.Remove)
	remove := map[dkek.Fingerprint]bool{}
	for i, who := range request.Remove {
		at := slices.IndexFunc(set.Operators,
			func(o fsm.Operator) bool { return o.Name == who || o.Fingerprint().String() == who })
		if at < 0 {
			return next, hints.With("see nodectl operator list", fmt.Errorf("%.80q is no operator", who))
		}
		remove[set.Operators[at].Fingerprint()] = true
		request.Remove[i] = set.Operators[at].Fingerprint().String()
	}
	for _, o := range set.Operators {
		if !remove[o.Fingerprint()] {
			next.Operators = append(next.Operators, o)
		}
	}
	request.Add = slices.DeleteFunc(slices.Clone(request.Add), func(o api.OperatorKey) bool {
		present, ok := next.Find(fsm.FingerprintOf(o.Public))
		return request.IfChanged && ok && present.Name == o.Name
	})
	for _, o := range request.Add {
		next.Operators = append(next.Operators, fsm.Operator{Name: o.Name, Public: o.Public})
	}
	trust.SortOperators(next.Operators)
	request.Number = cmp.Or(request.Number, set.Number)
	if err := next.Validate(); err != nil {
		return next, invalidError{err}
	}
	return next, nil
}

// checkPolicy checks that a proposal has the policy that was shown.
func checkPolicy(want api.Policy, proposal *fsm.Proposal) error {
	if got := describe.PolicyOf(proposal.Policy); !samePolicy(want, got) {
		return fmt.Errorf("the node proposes another policy than you asked for: %s", describe.Policy(got))
	}
	return nil
}

// samePolicy compares the policy of a request with one in the form that nodes give.
func samePolicy(want, got api.Policy) bool {
	if !describe.HasDualControl(want) {
		want.DualControl = nil
	}
	want.Legacy = append([]string{}, slices.Compact(slices.Sorted(slices.Values(want.Legacy)))...)
	return reflect.DeepEqual(got, want)
}
