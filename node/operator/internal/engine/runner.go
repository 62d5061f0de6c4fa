package engine

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// runner carries out one step, and recognises its result.
type runner interface {
	// done reports whether the state shows the result. It must stay true while later steps are carried out. Requests
	// under ctx go to the one member that v stands for.
	done(ctx context.Context, v *memberView, step *plan.Step) (bool, error)
	// do carries the step out for the author, with the verbs of verbsFor, and does not wait for approvals. It returns
	// the ceremony to wait for, if any. It is called again after an interruption, after a plan.WaitingError, and after the
	// ceremony is approved that the Pending of its error names. ctx has the terms for requests under dual control;
	// other verbs need the step's CeremonyTerms.
	do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error)
}

// participatoryRunner has work for everybody who follows the plan, the author included.
type participatoryRunner interface {
	// participate is called repeatedly while the step is the first that is not done, and once more when it is done.
	participate(ctx context.Context, r *Run, step *plan.Step) error
}

// newRunner returns the runner for the terms of a step. TestEveryKindOfStepHasItsRunner checks that none is missing.
func newRunner(terms plan.Terms) runner {
	switch s := terms.(type) {
	case *plan.Init:
		return &initRunner{s}
	case *plan.Join:
		return &joinRunner{Join: s}
	case *plan.Create:
		return &createRunner{s}
	case *plan.Import:
		return &importRunner{s}
	case *plan.Resume:
		return &resumeRunner{s}
	case *plan.Adopt:
		return &adoptRunner{s}
	case *plan.Export:
		return &exportRunner{s}
	case *plan.Remove:
		return &removeRunner{Remove: s}
	case *plan.Provision:
		return &provisionRunner{s}
	case *plan.Reshare:
		return &reshareRunner{s}
	case *plan.Escrow:
		return &escrowRunner{Escrow: s}
	case *plan.Backup:
		return &backupRunner{s}
	case *plan.Deal:
		return &dealRunner{s}
	case *plan.Rewrap:
		return &rewrapRunner{s}
	case *plan.Refill:
		return &refillRunner{s}
	case *plan.Drop:
		return &dropRunner{s}
	case *plan.Retire:
		return &retireRunner{s}
	case *plan.PolicyChange:
		return &policyRunner{s}
	case *plan.ClientChange:
		return &clientRunner{s}
	case *plan.KeyChange:
		return &keyRunner{s}
	case *plan.RuleChange:
		return &ruleRunner{s}
	}
	return nil
}
