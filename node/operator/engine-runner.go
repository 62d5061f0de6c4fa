package operator

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// runner carries out one step, and recognises its result.
type runner interface {
	// done reports whether the state shows the result. It must stay true while later steps are carried out. Requests
	// under ctx go to the one member that v stands for.
	done(ctx context.Context, v *planView, at *planned) (bool, error)
	// do carries the step out for the author, with the verbs of verbsFor, and does not wait for approvals. It returns
	// the ceremony to wait for, if any. It is called again after an interruption, after a stepWaits, and after the
	// ceremony is approved that the Pending of its error names. ctx has the terms for requests under dual control;
	// other verbs need the step's ceremonyTerms.
	do(ctx context.Context, r *planRun, at *planned) (api.Ceremony, error)
}

// attendedRunner has work for everybody who follows the plan, the author included.
type attendedRunner interface {
	// attend is called repeatedly while the step is the first that is not done, and once more when it is done.
	attend(ctx context.Context, r *planRun, at *planned) error
}

// newRunner returns the runner for the terms of a step. TestEveryKindOfStepHasItsRunner checks that none is missing.
func newRunner(terms step) runner {
	switch s := terms.(type) {
	case *initStep:
		return &initRunner{s}
	case *joinStep:
		return &joinRunner{joinStep: s}
	case *createStep:
		return &createRunner{s}
	case *removeStep:
		return &removeRunner{s}
	case *provisionStep:
		return &provisionRunner{s}
	case *reshareStep:
		return &reshareRunner{s}
	case *escrowStep:
		return &escrowRunner{escrowStep: s}
	case *backupStep:
		return &backupRunner{s}
	case *dealStep:
		return &dealRunner{s}
	case *rewrapStep:
		return &rewrapRunner{s}
	case *refillStep:
		return &refillRunner{s}
	case *dropStep:
		return &dropRunner{s}
	case *retireStep:
		return &retireRunner{s}
	case *policyStep:
		return &policyRunner{s}
	case *clientStep:
		return &clientRunner{s}
	case *keyStep:
		return &keyRunner{s}
	case *ruleStep:
		return &ruleRunner{s}
	}
	return nil
}
