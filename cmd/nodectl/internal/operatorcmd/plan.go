package operatorcmd

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
)

// ReadPlan reads a recovery plan, which lets embedded nodes use their host program's log key. It returns the plan
// and the statement in it that operators sign.
func ReadPlan(ctx context.Context, a *cli.App, path string) (*node.RecoveryPlan, *fsm.RecoverStatement, error) {
	content, err := a.ReadText(ctx, path, maxPlanSize,
		"pass the recovery plan that the host program has written")
	if err != nil {
		return nil, nil, err
	}
	plan, statement, err := node.ParseRecoveryPlan(content)
	if err != nil {
		return nil, nil, cli.WithHint("let the host program create a new plan; "+
			"to approve a file written by --plan-out, run nodectl approve FILE without --out",
			fmt.Errorf("%s: %w", path, err))
	}
	return plan, statement, nil
}

// maxPlanSize is the maximum size of a plan file, in bytes.
const maxPlanSize = 1 << 20
