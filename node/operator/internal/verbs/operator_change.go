package verbs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// Govern opens and approves the ceremony that changes the operators, the number of approvals or the policy.
func (v *Verbs) Govern(ctx context.Context, q api.GovernRequest) (api.Ceremony, error) {
	return v.open(ctx, func(set fsm.OperatorSet) (intent, error) {
		current, err := retry.FetchConfirmedPolicy(v.WithTrace(ctx), v.Client)
		if err != nil {
			return intent{}, err
		}
		if !describe.IsRebuilding(current) {
			current.Rebuilding = nil // a false value from a node must not become a request to end a rebuild
		}
		if !describe.RequiresAudit(current) {
			current.RequireAudit = nil // likewise, it must not become a request to turn required auditing off
		}
		policy := current
		if q.Policy != nil {
			policy = *q.Policy
			policy.DualControl = cmp.Or(policy.DualControl, current.DualControl)
			policy.Rebuilding = cmp.Or(policy.Rebuilding, current.Rebuilding)
			policy.RequireAudit = cmp.Or(policy.RequireAudit, current.RequireAudit)
		}
		next, err := prepareOperatorChange(set, &q) // also modifies q
		if err != nil {
			return intent{}, err
		}
		check := func(o *fsm.CeremonyRequest) error {
			if o.Govern.Number != q.Number {
				return fmt.Errorf("the node would change operator set %d, not %d", o.Govern.Number, q.Number)
			}
			got := next
			got.Approvals, got.Operators = o.Proposal.Approvals, o.Proposal.Operators
			if got.Digest() != next.Digest() {
				return errors.New("the node proposes other operators or approvals than you asked for")
			}
			return verify.ProposedPolicy(policy, o.Proposal)
		}
		renumbered := set // the digest includes the set's number, which changes even if nothing else does
		renumbered.Number = next.Number
		unchanged := q.IfChanged && renumbered.Digest() == next.Digest() && wire.SamePolicy(policy, current)
		if !unchanged {
			v.announceProposal(ctx, set, next, q.Remove, policy)
		}
		confirm := func(ctx context.Context, _ *fsm.CeremonyRequest) error {
			if unchanged { // the node opened a ceremony anyway, so make the announcement that was skipped
				v.announceProposal(ctx, set, next, q.Remove, policy)
			}
			return nil
		}
		q.IfChanged = unchanged // the node may respond "unchanged" only if the local comparison agrees
		send := bindRequest(v.Client.OperatorGovern, q)
		return intent{
			kind: fsm.CeremonyOperatorChange, terms: q.CeremonyTerms, send: send, check: check, unchanged: unchanged,
			confirm: confirm,
		}, nil
	})
}

// announceProposal reports the consequences of replacing set by next.
func (v *Verbs) announceProposal(ctx context.Context, set, next fsm.OperatorSet, removed []string, policy api.Policy) {
	if len(removed) > 0 {
		for _, warning := range describe.OperatorChangeWarnings(ctx, v.Client, set, next.Operators) {
			v.Warnf("%s", warning)
		}
		for _, row := range describe.OperatorRemovalEffects(ctx, v.Client, removed) {
			v.Infof("%s: %s", row[0], row[1])
		}
	}
	v.Approver.WarnIfUnseen(func() []string { return review.ReturningOperatorWarnings(ctx, v.Session, set, next) })
	if next.Approvals > 1 && next.Approvals == len(next.Operators) {
		v.Warnf(review.AllMustApproveWarning)
	}
	if describe.HasDualControl(policy) && next.Approvals == 1 {
		v.Warnf(describe.SingleApprovalWarning)
	}
	if describe.DisablesRequireAudit(policy) {
		v.Warnf(review.RequireAuditOffWarning)
	}
	v.Infof("policy from then on: %s", describe.Policy(policy))
}

// prepareOperatorChange returns the operator set that results from applying request to set. It also normalises request
// for the node: it resolves the names in Remove to fingerprints, fills in the default Number and, with IfChanged, drops
// from Add the operators who are already in the set.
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
			return next, hints.Wrap("see nodectl operator list", fmt.Errorf("%.80q is no operator", who))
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
