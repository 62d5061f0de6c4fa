package clustercmd

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

func clusterUpgrade(a *cli.App) *cobra.Command {
	var eraser shareEraser
	c := &cobra.Command{
		Use: "upgrade", Short: "enable the features of the build that all nodes now run", Args: cobra.NoArgs,
		Long: `Enables the features that need a new data format, by raising the cluster's command
version. Until then, upgraded nodes write only what the previous release can read.
Run it after upgrading all nodes; nodectl cluster status shows when it is possible.

This cannot be undone. Nodes of older releases can no longer be members, and an
older nodectl can no longer create or read backups. First upgrade nodectl on the
machines of operators, approvers and backup jobs. See docs/tasks/upgrade.md.

A sole node with hardware also erases the DKEK from its disk, once your escrow file
has been verified, and changes its seal secret. For that, run the command as root on
the node, with --seal-copy. You can repeat it.`,
		Example: "  nodectl cluster upgrade",
		RunE: func(c *cobra.Command, _ []string) error {
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				var status api.Status
				if err := s.Call(ctx, api.ClusterStatus, nil, &status); err != nil {
					return err
				}

				newest := status.CommandVersion
				for _, m := range status.Members {
					newest = max(newest, m.ReadsTo) // ReadsTo is the highest command version that m supports
				}
				result := api.Upgrade{CommandVersion: newest}
				// A stale status could hide an available upgrade, so only a current one can rule it out.
				if newest == status.CommandVersion && status.Quorum && status.StateAgeSeconds == 0 {
					if err := eraser.run(ctx, s, status); err != nil {
						return err
					} else if status.DKEK.SoleShare == api.SoleShareStored {
						return a.ReportSuccess(result, "the cluster is at command version %d", newest)
					}
					return a.ReportSuccess(result,
						"nothing to do: the cluster is at command version %d, and no member supports a newer one",
						newest)
				}

				what := fmt.Sprintf("this permanently upgrades the cluster's data format to command version %d: "+
					"nodes of older releases cannot rejoin, and an older nodectl cannot create backups", newest)
				if err := a.Confirm(ctx, what); err != nil {
					return err
				}
				if err := s.Call(ctx, api.ClusterUpgrade, api.UpgradeRequest{}, &result); err != nil {
					return err
				}
				// A node of the previous release reports success at the highest version that it supports itself.
				if result.CommandVersion < newest {
					return incompleteUpgradeError(status, result.CommandVersion, newest)
				}
				if err := eraser.run(ctx, s, status); err != nil {
					return err
				}
				return a.ReportSuccess(result, "the cluster is at command version %d", result.CommandVersion)
			})
		},
	}
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	eraser.register(a, c)
	return c
}

// incompleteUpgradeError reports that the cluster is at the command version reached instead of target, and names the
// members that do not support target.
func incompleteUpgradeError(status api.Status, reached, target uint64) error {
	var outdated []string
	for _, m := range status.Members {
		if m.ReadsTo < target {
			outdated = append(outdated, m.Name)
		}
	}
	if outdated == nil { // a node has just gone back to the previous release, and has yet to record that
		outdated = []string{"the node that responded"}
	}
	return &api.Error{Code: api.CodeWrongState,
		Message: fmt.Sprintf("the cluster is at command version %d, because these members do not support "+
			"version %d: %s", reached, target, strings.Join(outdated, ", ")),
		Hint: "upgrade those members, and then run nodectl cluster upgrade again"}
}
