package clustertest

import (
	"context"
	"encoding/hex"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// OpenStricterRule opens the ceremony for a rule that may require more approvals than the policy, as older releases
// allowed. No approvers stand for all operators.
func OpenStricterRule(c *nodetest.Cluster, name string, approvals int, approvers ...*nodetest.Operator) fsm.CeremonyID {
	c.T.Helper()
	if len(approvers) == 0 {
		approvers = c.Operators
	}
	rule := fsm.KeyRule{Approvals: approvals}
	for _, approver := range approvers {
		rule.Approvers = append(rule.Approvers, approver.Public())
	}
	slices.SortFunc(rule.Approvers, func(a, b fsm.Operator) int {
		x, y := a.Fingerprint(), b.Fingerprint()
		return slices.Compare(x[:], y[:])
	})
	fill := func(_ context.Context, view *fsm.View, request *fsm.CeremonyRequest) error {
		request.Change, request.Rule = &fsm.RuleChange{Name: name, Rule: rule}, view.Rule(name).Ref()
		return nil
	}
	opened, err := CeremoniesOf(c.Leader().Node).Open(c.T.Context(), fsm.CeremonyKeyRule, ceremony.Options{}, fill)
	Must(c.T, err)
	return opened.ID
}

// PendingCeremony returns the ceremony for whose approvals a request has failed with err.
func PendingCeremony(c *nodetest.Cluster, err error) (id fsm.CeremonyID) {
	c.T.Helper()
	refusal, ok := errors.AsType[*api.Error](err)
	if !ok || refusal.Pending == nil {
		c.T.Fatalf("got %v, want a request for approvals", err)
	}
	_, err = hex.Decode(id[:], []byte(refusal.Pending.Ceremony))
	Must(c.T, err)
	return id
}

// WithApprovals sends a request, which must succeed. If it needs approvals, the first operators give them.
func WithApprovals(c *nodetest.Cluster, request func() error) {
	c.T.Helper()
	err := request()
	if refusal, ok := errors.AsType[*api.Error](err); ok && refusal.Pending != nil {
		c.Approve(PendingCeremony(c, err), refusal.Pending.Needed)
		err = request()
	}
	Must(c.T, err)
}
