package verbs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// Govern opens and approves the ceremony that changes the operators, the number of approvals or the policy.
// A node composes the ceremony request and may be malicious, so Govern computes the expected result itself and
// compares the two.
//
// Govern reports the consequences of the change to the user before approving it. With params.IfChanged, no ceremony is
// needed if the expected result equals the current state. Govern then skips that report, but still sends the request,
// so that a node confirms the comparison.
func (v *Verbs) Govern(ctx context.Context, params api.GovernRequest) (api.Ceremony, error) {
	// open passes in the operators that the caller has verified and stored locally. From the returned intent, it calls
	// send to open the ceremony, and then check and confirm before it signs the node's ceremony request.
	return v.open(ctx, func(set fsm.OperatorSet) (intent, error) {
		current, err := retry.FetchConfirmedPolicy(v.WithTrace(ctx), v.Client)
		if err != nil {
			return intent{}, err
		}
		// Rebuilding and RequireAudit are safeguards of type *bool. In a request, nil means "unchanged" and false
		// means "turn it off". Only the caller may turn one off, but the expected policy is filled in from current,
		// which a node supplied. A false in current is therefore replaced by nil.
		if !describe.IsRebuilding(current) {
			current.Rebuilding = nil
		}
		if !describe.RequiresAudit(current) {
			current.RequireAudit = nil
		}
		policy := current
		if params.Policy != nil {
			policy = *params.Policy
			policy.DualControl = cmp.Or(policy.DualControl, current.DualControl)
			policy.Rebuilding = cmp.Or(policy.Rebuilding, current.Rebuilding)
			policy.RequireAudit = cmp.Or(policy.RequireAudit, current.RequireAudit)
		}
		next, err := prepareOperatorChange(set, &params) // also modifies params
		if err != nil {
			return intent{}, err
		}
		check := func(request *fsm.CeremonyRequest) error {
			if request.Govern.Number != params.Number {
				return fmt.Errorf("the node proposed to change version %d of the operator list instead of version %d",
					request.Govern.Number, params.Number)
			}
			got := next
			got.Approvals, got.Operators = request.Proposal.Approvals, request.Proposal.Operators
			if got.Digest() != next.Digest() {
				return errors.New("the ceremony proposes operators or a number of approvals that you did not request")
			}
			return verify.ProposedPolicy(policy, request.Proposal)
		}
		// Operator sets are numbered, and each ceremony increments the number. The digest includes it, so the sets
		// are compared under the same number.
		renumbered := set
		renumbered.Number = next.Number
		unchanged := params.IfChanged && renumbered.Digest() == next.Digest() && wire.SamePolicy(policy, current)
		if !unchanged {
			v.announceProposal(ctx, set, next, params.Remove, policy)
		}
		confirm := func(ctx context.Context, _ *fsm.CeremonyRequest) error {
			if unchanged { // the node opened a ceremony anyway, so make the announcement that was skipped
				v.announceProposal(ctx, set, next, params.Remove, policy)
			}
			return nil
		}
		params.IfChanged = unchanged // the node may respond "unchanged" only if the local comparison agrees
		send := bindRequest(v.sendOperatorChange, params)
		return intent{
			kind: fsm.CeremonyOperatorChange, terms: params.CeremonyTerms, send: send, check: check,
			unchanged: unchanged, confirm: confirm,
		}, nil
	})
}

// sendOperatorChange sends request. It includes the field Stolen only once a node has refused the change without it,
// because a node of release 0.8.0 rejects that field, and does not need it.
func (v *Verbs) sendOperatorChange(ctx context.Context, request api.GovernRequest) (api.Ceremony, error) {
	plain := request
	plain.Stolen = false
	c, err := v.Client.OperatorGovern(ctx, plain)
	if request.Stolen && causes.FromError(err) == api.CauseTooFewApprovers {
		return v.Client.OperatorGovern(ctx, request)
	}
	return c, err
}

// announceProposal reports the consequences of replacing set by next.
func (v *Verbs) announceProposal(ctx context.Context, set, next fsm.OperatorSet, removed []string, policy api.Policy) {
	if len(removed) > 0 {
		v.Approver.WarnIfUnseen(func() []string {
			return describe.OperatorChangeWarnings(ctx, v.Client, set, next.Operators)
		})
		for _, row := range describe.OperatorRemovalEffects(ctx, v.Client, removed) {
			v.Infof("%s: %s", row[0], row[1]) // label and text
		}
	}
	// Skipped in a step of a signed plan, because the user saw these warnings when reviewing the plan.
	v.Approver.WarnIfUnseen(func() []string { return review.ReturningOperatorWarnings(ctx, v.Session, set, next) })
	if next.Approvals > 1 && next.Approvals == len(next.Operators) {
		v.Warnf(review.AllMustApproveWarning)
	}
	if describe.HasDualControl(policy) && next.Approvals == 1 {
		v.Approver.WarnIfUnseen(func() []string { return []string{describe.SingleApprovalWarning} })
	}
	if describe.DisablesRequireAudit(policy) {
		v.Warnf(review.RequireAuditOffWarning)
	}
	v.Infof("policy after this change: %s", describe.Policy(policy))
}

// prepareOperatorChange returns the operator set that results from applying request to set. It also modifies request
// for the node:
//   - The names in Remove become fingerprints.
//   - With IfChanged, operators who are already in the set are dropped from Add.
//   - Number, which identifies the set to be changed, defaults to that of set.
func prepareOperatorChange(set fsm.OperatorSet, request *api.GovernRequest) (fsm.OperatorSet, error) {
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
			return next, cause.UnknownOperator.New("%.80q is not an operator", who)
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
		existing, ok := next.Find(fsm.FingerprintOf(o.Public))
		return request.IfChanged && ok && existing.Name == o.Name
	})
	for _, o := range request.Add {
		next.Operators = append(next.Operators, fsm.Operator{Name: o.Name, Public: o.Public})
	}
	trust.SortOperators(next.Operators)
	request.Number = cmp.Or(request.Number, set.Number)
	if err := next.Validate(); err != nil {
		return next, session.Invalidf("%w", err)
	}
	return next, nil
}
