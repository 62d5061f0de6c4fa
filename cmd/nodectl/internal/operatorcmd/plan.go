package operatorcmd

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
)

// ReadPlan reads the file of a plan to recover or restore, and returns the plan and the statement that operators sign.
func ReadPlan(ctx context.Context, a *cli.App, path string) (*node.RecoveryPlan, *fsm.RecoverStatement, error) {
	content, err := a.ReadText(ctx, path, maxPlanSize,
		"that is no plan: give the file that nodectl cluster recover or restore wrote")
	if err != nil {
		return nil, nil, err
	}
	plan, statement, err := node.ParseRecoveryPlan(content)
	if err != nil {
		return nil, nil, cli.WithHint("make a new plan: nodectl cluster recover or restore; "+
			"a file of --plan-out is approved with nodectl approve FILE, without --out",
			fmt.Errorf("%s: %w", path, err))
	}
	return plan, statement, nil
}

// maxPlanSize is the longest plan file, in bytes. A plan to restore can have a row with issuer keys for every client.
const maxPlanSize = 64 << 20
