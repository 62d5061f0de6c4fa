package engine

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// A runner executes one step of a plan and recognises its result. Only the program of the plan's author executes
// steps. The other approvers' programs sign the steps' ceremonies and check the results.
type runner interface {
	// done reports whether the step's result is present. It must keep returning true while later steps are executed.
	// Requests that use ctx go to the member that v represents.
	done(ctx context.Context, v *memberView, step *plan.Step) (bool, error)

	// do executes the step for the author, using the operator actions from [Run.verbsFor]. It does not wait for
	// approvals, but returns the ceremony to wait for, if any.
	//
	// do must be safe to repeat. It is called again after an interruption and after a [plan.WaitingError]. If it
	// returns an [api.Error] with Pending set, it is called again once that ceremony is approved.
	//
	// Each ceremony must have the reason and lifetime from step.CeremonyTerms. A request under dual control gets them
	// from ctx. Any other request that opens a ceremony must include them explicitly.
	do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error)
}

// A participatoryRunner is a runner with local work for every operator who follows the plan, including the author.
type participatoryRunner interface {
	// participate is called repeatedly while the run waits for the step, and once more when the step is done.
	participate(ctx context.Context, r *Run, step *plan.Step) error
}

// newRunner returns the runner for a step's terms, which are its kind and parameters.
// TestEveryKindOfStepHasItsRunner checks that no kind is missing.
func newRunner(terms plan.Terms) runner {
	switch s := terms.(type) {
	case *plan.Init:
		return &initRunner{s}
	case *plan.Restore:
		return &switchRunner{}
	case *plan.Join:
		return &joinRunner{Join: s}
	case *plan.Create:
		return &createRunner{s}
	case *plan.Import, *plan.Resume:
		return rebuildRunner{}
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
	case *plan.OperatorChange:
		return &operatorRunner{s}
	case *plan.ClientChange:
		return &clientRunner{s}
	case *plan.KeyChange:
		return &keyRunner{s}
	case *plan.RuleChange:
		return &ruleRunner{s}
	}
	return nil
}

// rebuildRunner stands for a step of a rebuild, whose stored plans can be listed, but not run.
type rebuildRunner struct{}

func (rebuildRunner) done(context.Context, *memberView, *plan.Step) (bool, error) {
	return false, plan.ErrRebuild
}

func (rebuildRunner) do(context.Context, *Run, *plan.Step) (api.Ceremony, error) {
	return api.Ceremony{}, plan.ErrRebuild
}
