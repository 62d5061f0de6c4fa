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

// While a cluster is being rebuilt, its nodes use no key. One operator can import a wrapped key under any name, and so
// without its rule, but a key is imported only once. So the DKEK comes in only while keys cannot be used, and the
// rebuild ends only when each key is there under its own name.

// checkRebuildMode checks that keys cannot be used yet. Until now only the first node has claimed that.
func (g *Gate) checkRebuildMode(ctx context.Context) error {
	if plan.Find[*plan.Import](g.Plan.Steps) == nil {
		return nil
	}
	on, err := g.Env.MajorityConfirms(ctx, func(ctx context.Context) (bool, error) {
		policy, err := g.Session.Client.PolicyShow(ctx)
		return describe.IsRebuilding(policy), err
	})
	if err == nil && !on {
		return hints.With("wipe the nodes, and begin again with nodectl node setup",
			fmt.Errorf("%w: the cluster would use keys before they have their rules", ErrPlanDiffers))
	}
	return err
}

// checkRebuildComplete checks that a majority has exactly the planned keys, all planned rules, and no unplanned client.
func (g *Gate) checkRebuildComplete(ctx context.Context, step *plan.Step) error {
	var difference string
	comparisons := []func(context.Context) (string, error){g.diffKeys, g.diffRules, g.diffClients}
	same, err := g.Env.MajorityConfirms(ctx, func(ctx context.Context) (bool, error) {
		for _, compare := range comparisons {
			if found, err := compare(ctx); found != "" || err != nil {
				difference = cmp.Or(found, difference)
				return false, err
			}
		}
		return true, nil
	})
	if same || err != nil {
		return err
	} else if due, err := g.Env.IsStepPending(ctx, step); !due { // other approvers were faster, and keys have changed since
		return cmp.Or(err, ErrApprovalsClosed)
	}
	return hints.With("undo that, as with nodectl client remove, and give the same command again; "+
		"nodectl audit shows who has changed what (docs/repair/repair-everything.md)",
		errors.New("the rebuild is not ended: "+difference))
}

// diffKeys says how the keys of one member differ from the plan's, or returns "". Deleted versions do not count.
func (g *Gate) diffKeys(ctx context.Context) (string, error) {
	var present verify.KeyVersionSet
	for key, err := range g.Session.Client.Keys(ctx, api.KeyListQuery{Limit: api.MaxPage}) {
		if err != nil {
			return "", err
		}
		for _, v := range key.Versions {
			if describe.IsKept(v) {
				present.Add(&key, &v)
			}
		}
	}
	switch planned := plan.Find[*plan.Import](g.Plan.Steps); {
	case present.Digest() == planned.Digest:
		return "", nil
	case present.Len() != planned.Versions:
		return fmt.Sprintf("the cluster has %s, and the plan has %d",
			words.Count(present.Len(), "key version"), planned.Versions), nil
	}
	return "a key has another name, state, usage or list of clients than in the backup", nil
}

func (g *Gate) diffRules(ctx context.Context) (string, error) {
	list, err := describe.AllRules(ctx, g.Session.Client.KeyRuleList)
	if err != nil {
		return "", err
	}
	present := map[string]fsm.KeyRule{}
	for _, rule := range list.Rules {
		present[rule.Key] = describe.RuleFromWire(rule)
	}
	for _, step := range g.Plan.Steps {
		if c, ok := step.Terms.(*plan.RuleChange); ok && !present[c.Key].Equal(describe.RuleFromWire(c.After)) {
			return "key " + c.Key + " has another rule than in the plan", nil
		}
	}
	return "", nil
}

func (g *Gate) diffClients(ctx context.Context) (string, error) {
	list, err := g.Session.Client.ClientList(ctx)
	for _, client := range list.Clients {
		planned := slices.ContainsFunc(g.Plan.Steps, func(step *plan.Step) bool {
			c, ok := step.Terms.(*plan.ClientChange)
			return ok && c.Matches(&client, c.After)
		})
		if !planned {
			return fmt.Sprintf("client %.63q is not in the plan, or has other rights there", client.Name), err
		}
	}
	return "", err
}

func checkResumeStep(s *plan.Resume, step *plan.Step, o *fsm.CeremonyRequest) error {
	// Given its own policy, Changes compares only the operators and the approvals.
	if p := o.Proposal; p.Changes(step.Operators, p.Policy) || p.EndsDualControl {
		return errors.New("it proposes other operators or approvals, or ends dual control")
	}
	return verify.ProposedPolicy(s.Request(), o.Proposal)
}
