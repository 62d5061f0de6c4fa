package gate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// This file has the checks for a plan that rebuilds a lost cluster. Such a plan creates a new
// cluster, imports the old DKEK, and then imports the wrapped keys from a backup.
//
// Importing a wrapped key takes only one operator, who can give it any name. Approval rules apply
// by name, so that operator could free a key from its rule. To prevent this, the new cluster starts
// in rebuild mode, in which nodes perform no key operations. The approvers let the DKEK in only in
// that mode, and end the mode only when every key is present under its own name. The same key
// cannot be imported twice, so it cannot be added under another name afterwards.

// checkRebuildMode checks that a majority is in rebuild mode, if the plan is a rebuild. It runs
// before the DKEK is imported. Until then, the approvers have only the first node's word for it.
func (g *Gate) checkRebuildMode(ctx context.Context) error {
	if plan.Find[*plan.Import](g.Plan.Steps) == nil {
		return nil // only a rebuild imports a backup
	}
	rebuilding, err := g.Env.MajorityConfirms(ctx, func(ctx context.Context) (bool, error) {
		policy, err := g.Session.Client.PolicyShow(ctx)
		return describe.IsRebuilding(policy), err
	})
	if err == nil && !rebuilding {
		return hints.With("wipe the nodes, and begin again with nodectl node setup",
			fmt.Errorf("%w: the cluster would use keys before they have their rules", ErrPlanDiffers))
	}
	return err
}

// checkRebuildComplete checks that a majority has exactly the planned keys, every planned rule,
// and no unplanned client. It is the precondition of step, the [plan.Resume] that ends rebuild mode.
// If there is a difference and step is no longer pending, the error is [ErrApprovalsClosed].
func (g *Gate) checkRebuildComplete(ctx context.Context, step *plan.Step) error {
	var lastDiff string
	// Each comparison queries one member, and describes a difference from the plan or returns "".
	comparisons := []func(context.Context) (string, error){g.diffKeys, g.diffRules, g.diffClients}
	matches, err := g.Env.MajorityConfirms(ctx, func(ctx context.Context) (bool, error) {
		for _, compare := range comparisons {
			if diff, err := compare(ctx); diff != "" || err != nil {
				lastDiff = cmp.Or(diff, lastDiff)
				return false, err
			}
		}
		return true, nil
	})
	if matches || err != nil {
		return err
	}
	if pending, err := g.Env.IsStepPending(ctx, step); !pending {
		// Other approvers have already ended the rebuild, after which keys may legitimately change.
		return cmp.Or(err, ErrApprovalsClosed)
	}
	return hints.With("undo that, as with nodectl client remove, and give the same command again; "+
		"nodectl audit shows who has changed what (docs/repair/repair-everything.md)",
		errors.New("the rebuild is not ended: "+lastDiff))
}

// diffKeys describes how one member's key versions differ from those that the plan imports, or
// returns "" if they match. Only enabled and disabled versions count.
func (g *Gate) diffKeys(ctx context.Context) (string, error) {
	var actual verify.KeyVersionSet
	for key, err := range g.Session.Client.Keys(ctx, api.KeyListQuery{Limit: api.MaxPage}) {
		if err != nil {
			return "", err
		}
		for _, version := range key.Versions {
			if describe.IsUndeleted(version) {
				actual.Add(&key, &version)
			}
		}
	}

	// The plan does not list the versions. It has only their number and their digest.
	planned := plan.Find[*plan.Import](g.Plan.Steps)
	switch {
	case actual.Digest() == planned.Digest:
		return "", nil
	case actual.Len() != planned.Versions:
		return fmt.Sprintf("the cluster has %s, and the plan has %d",
			words.Count(actual.Len(), "key version"), planned.Versions), nil
	}
	return "a key has another name, state, usage or list of clients than in the backup", nil
}

// diffRules describes the first approval rule in the plan that one member does not have, or returns
// "" if the member has them all. It ignores the rules of other keys.
func (g *Gate) diffRules(ctx context.Context) (string, error) {
	list, err := describe.AllRules(ctx, g.Session.Client.KeyRuleList)
	if err != nil {
		return "", err
	}
	ruleByKey := map[string]fsm.KeyRule{}
	for _, rule := range list.Rules {
		ruleByKey[rule.Key] = describe.RuleFromWire(rule)
	}
	for _, step := range g.Plan.Steps {
		change, ok := step.Terms.(*plan.RuleChange)
		if ok && !ruleByKey[change.Key].Equal(describe.RuleFromWire(change.After)) {
			return "key " + change.Key + " has another rule than in the plan", nil
		}
	}
	return "", nil
}

// diffClients describes the first of one member's clients that is not in the plan with the same
// permissions, or returns "" if there is none. A planned client that is missing is not reported.
func (g *Gate) diffClients(ctx context.Context) (string, error) {
	list, err := g.Session.Client.ClientList(ctx)
	for _, client := range list.Clients {
		isPlanned := slices.ContainsFunc(g.Plan.Steps, func(step *plan.Step) bool {
			change, ok := step.Terms.(*plan.ClientChange)
			return ok && change.Matches(&client, change.After)
		})
		if !isPlanned {
			return fmt.Sprintf("client %.63q is not in the plan, or has other rights there", client.Name), err
		}
	}
	return "", err
}

// checkResumeStep checks the ceremony request that ends rebuild mode. It must propose the planned
// policy, keep the operators and the required number of approvals, and not turn dual control off.
func checkResumeStep(terms *plan.Resume, step *plan.Step, req *fsm.CeremonyRequest) error {
	// Changes compares the proposal's operators, number of approvals and policy with its arguments. It
	// is passed the proposal's own policy, which cannot differ, because ProposedPolicy checks that part.
	if proposal := req.Proposal; proposal.Changes(step.Operators, proposal.Policy) || proposal.EndsDualControl {
		return errors.New("it proposes other operators or approvals, or ends dual control")
	}
	return verify.ProposedPolicy(terms.Request(), req.Proposal)
}
