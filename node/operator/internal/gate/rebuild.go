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
// in rebuild mode, in which nodes perform no key operations. The approvers sign the import of the DKEK
// only if the cluster is in that mode. They end the mode only when every key is present under its own
// name. The same key cannot be imported twice, so it cannot be added under another name afterwards.
//
// The new cluster also inherits "records" from the backup. They list the key versions that the old cluster
// destroyed, the clients, operators and members that it removed, and the devices and files that have its DKEK.
//
// "A majority" is a majority of the cluster's members. [Environment.MajorityConfirms] calls a function
// once for each member that it consults. The ctx that it passes directs the requests of
// g.Session.Client to that member.

// checkRebuildMode checks that a majority is in rebuild mode, if the plan is a rebuild. It runs
// before the approver signs the import of the DKEK.
//
// The mode is part of the cluster's policy. A new cluster starts as a single node, which sets the initial
// policy and could misreport it.
func (g *Gate) checkRebuildMode(ctx context.Context) error {
	if plan.FindTerms[*plan.Import](g.Plan.Steps) == nil {
		return nil // only a rebuild imports a backup
	}
	rebuilding, err := g.Env.MajorityConfirms(ctx, func(ctx context.Context) (bool, error) {
		policy, err := g.Session.Client.PolicyShow(ctx)
		return describe.IsRebuilding(policy), err
	})
	if err == nil && !rebuilding {
		return hints.Wrap("wipe the nodes, and start again with nodectl node setup",
			fmt.Errorf("%w: the cluster is not in rebuild mode, "+
				"so keys could be used before their approval rules are restored", ErrPlanDiffers))
	}
	return err
}

// checkRebuildComplete checks that a majority has exactly the planned keys and records, every planned rule,
// and no unplanned client. step is the [plan.Resume] step, which ends rebuild mode so that the keys can
// be used again. If there is a difference and step is no longer pending, the error is [ErrApprovalsClosed].
func (g *Gate) checkRebuildComplete(ctx context.Context, step *plan.Step) error {
	var lastDiff string
	// Each comparison queries the member that its ctx selects. It describes a difference from the plan, or
	// returns "".
	comparisons := []func(context.Context) (string, error){g.diffKeys, g.diffRules, g.diffClients, g.diffRecords}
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
		// If err is not nil, the query has failed. Otherwise other approvers have already ended the
		// rebuild, after which keys may legitimately change.
		return cmp.Or(err, ErrApprovalsClosed)
	}
	return hints.Wrap("undo the change (for example with nodectl client remove) and run this command again; "+
		"nodectl audit shows who changed what (see docs/repair/repair-everything.md)",
		errors.New("cannot complete the rebuild: "+lastDiff))
}

// diffKeys describes how one member's key versions differ from those that the plan imports, or
// returns "" if they match. The digest covers only enabled and disabled versions.
//
// A version that is pending deletion is not in the digest, and so could hide a destroyed key. Before the cluster has
// inherited the records, one operator could import a destroyed version from an older backup, schedule its deletion,
// and cancel the deletion after the rebuild. If the backup has destroyed versions, a pending deletion therefore counts
// as a difference, unless the version is one that the plan omits from the backup (g.LeftOut).
func (g *Gate) diffKeys(ctx context.Context) (string, error) {
	planned := plan.FindTerms[*plan.Import](g.Plan.Steps)
	hasDestroyed := planned.Records != nil && planned.Records.Destroyed > 0
	var actual verify.KeyVersionSet
	for key, err := range g.Session.Client.Keys(ctx, api.KeyListQuery{Limit: api.MaxPage}) {
		if err != nil {
			return "", err
		}
		for _, version := range key.Versions {
			switch {
			case describe.IsLiveVersion(version): // enabled or disabled
				actual.Add(&key, &version)
			case version.Gone(): // irreversibly destroyed, and so harmless
			case hasDestroyed && !g.LeftOut[version.Imported]: // Imported is a hash of the imported key
				return fmt.Sprintf("version %d of key %.128q is pending deletion, and could be a destroyed key that "+
					"was imported again. If the plan imports that version, cancel the deletion. "+
					"Otherwise, wait until it is deleted",
					version.Number, key.Name), nil
			}
		}
	}

	// The plan does not list the versions. It has only their number and their digest.
	switch {
	case actual.Digest() == planned.Digest:
		return "", nil
	case actual.Len() != planned.Versions:
		return fmt.Sprintf("the cluster has %s, and the plan has %d",
			words.Count(actual.Len(), "key version"), planned.Versions), nil
	}
	return "a key's name, state, usage or list of clients differs from the backup", nil
}

// diffRules describes the first approval rule in the plan that one member does not have, or returns
// "" if the member has them all. It ignores the rules of other keys.
func (g *Gate) diffRules(ctx context.Context) (string, error) {
	list, err := describe.FetchAllRules(ctx, g.Session.Client.KeyRuleList)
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
			return "the approval rule of key " + change.Key + " differs from the plan", nil
		}
	}
	return "", nil
}

// diffClients describes the first of one member's clients that is not in the plan with the same
// permissions, or returns "" if there is none. A planned client that is missing is not reported.
func (g *Gate) diffClients(ctx context.Context) (string, error) {
	list, err := g.Session.Client.ClientList(ctx) // both returns below pass err on
	for _, client := range list.Clients {
		isPlanned := slices.ContainsFunc(g.Plan.Steps, func(step *plan.Step) bool {
			change, ok := step.Terms.(*plan.ClientChange)
			// The client must have the identity and role in change, and the permissions change.After.
			return ok && change.Matches(&client, change.After)
		})
		if !isPlanned {
			return fmt.Sprintf("client %.63q is not in the plan, or has different permissions there", client.Name), err
		}
	}
	return "", err
}

// diffRecords describes how one member's inherited records differ from the planned ones, or returns "" if
// they match. If the plan has none, the member must have none either.
func (g *Gate) diffRecords(ctx context.Context) (string, error) {
	planned := cmp.Or(plan.FindTerms[*plan.Import](g.Plan.Steps).Records, &plan.Records{})
	actual, err := g.Session.Client.ClusterInheritance(ctx)
	if err != nil {
		return "", err
	}
	if actual.Digest != planned.Digest {
		return "the cluster's records of destroyed keys, removals and DKEK copies differ from those of the backup", nil
	}
	return "", nil
}

// checkResumeStep checks the ceremony request that ends rebuild mode. It must propose the planned
// policy, keep the operators and the required number of approvals, and not turn dual control off.
func checkResumeStep(terms *plan.Resume, step *plan.Step, req *fsm.CeremonyRequest) error {
	// Changes reports whether the proposal differs from an operator set or from a policy. Only the operator
	// set, which includes the number of approvals, is of interest here. The proposal's own policy is
	// therefore passed as a dummy that always matches. ProposedPolicy checks the policy below.
	if proposal := req.Proposal; proposal.Changes(step.Operators, proposal.Policy) || proposal.EndsDualControl {
		return errors.New("the ceremony changes the operators or the number of approvals, or turns dual control off")
	}
	return verify.ProposedPolicy(terms.Request(), req.Proposal)
}
