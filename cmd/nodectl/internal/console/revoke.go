package console

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clientcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/keycmd"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// revokeRequest identifies a client that the page displayed. The fingerprint selects the client, because the name
// may have been reassigned since.
type revokeRequest struct {
	Name        string `json:"name"`
	Fingerprint string `json:"fingerprint"`
}

// previewRevocation returns the warnings that the user should read before revoking a client.
func (c *cluster) previewRevocation(ctx context.Context, q revokeRequest) (map[string][]string, error) {
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	var warnings []string
	_, err := c.inSession(ctx, func(s *cli.Session) error {
		list, err := describe.FetchAllRules(ctx, s.KeyRuleList)
		if err != nil {
			return err
		}
		warnings = append(approverLossWarnings(list.Rules, q.Fingerprint),
			describe.RestrictedKeyWarnings(ctx, s.Client, q.Name, q.Fingerprint)...)
		var policy api.Policy
		err = s.Call(ctx, api.PolicyShow, nil, &policy)
		if describe.HasDualControl(policy) {
			warnings = append(warnings,
				"dual control is on: revoking needs no approval, but adding the client again does")
		}
		return err
	})
	return map[string][]string{"warnings": warnings}, err
}

// approverLossWarnings returns a warning for each approval rule that would lose the given approver.
// [describe.ApproverRemovalWarnings] cannot be used here, because it is correct only after the removal.
func approverLossWarnings(rules []api.KeyRule, fingerprint string) (warnings []string) {
	for _, rule := range rules {
		// rule.Former names those of rule.Approvers who have already been removed or have expired.
		losesApproval := func(o api.OperatorKey) bool {
			return o.Fingerprint == fingerprint && !slices.Contains(rule.Former, o.Name)
		}
		if !slices.ContainsFunc(rule.Approvers, losesApproval) {
			continue
		}
		effect := "the rule will lose this approver"
		if remaining := len(rule.Approvers) - len(rule.Former) - 1; remaining < rule.Approvals {
			effect = "without this approver, the key cannot be used and its rule cannot be changed; " +
				"to avoid that, first change the rule with nodectl key rule set"
		}
		warnings = append(warnings,
			fmt.Sprintf("the approval rule of key %s requires %s: %s", rule.Key, keycmd.FormatRule(&rule), effect))
	}
	return warnings
}

// revoke removes a client and returns the messages that nodectl client remove would print. The nodes check that the
// caller is an operator.
func (c *cluster) revoke(ctx context.Context, q revokeRequest) (map[string][]string, error) {
	notes, err := c.inSession(ctx, func(s *cli.Session) error { return clientcmd.Remove(ctx, s, q.Fingerprint) })
	return map[string][]string{"notes": notes}, err
}
