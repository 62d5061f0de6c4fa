package nodecmd

import (
	"cmp"
	"context"
	"errors"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
)

// nodeHold returns the "nodectl node hold" command.
func nodeHold(a *cli.App) *cobra.Command {
	var configPath, dir string
	var release bool
	c := &cobra.Command{
		Use: "hold", Short: "make a stopped node start without its log, and wait for a restore",
		Long: `Marks a stopped node so that it starts without Raft. A held node serves no key, and
waits for nodectl cluster restore, which ends the hold. Stop the node, run this command
as root, and start the node again. No seal secret is required, and the log is not changed.

Hold the nodes if an entry in the log crashes them, or to return a working cluster to an
older state. A node that has a leader refuses a restore. See docs/repair/restore.md.`,
		Example: `  nodectl node hold
  nodectl node hold --release`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) (err error) {
			ctx, cancel := a.Context(c)
			defer cancel()
			if dir != "" && configPath != "" {
				return usage.Errorf("specify --config or --dir, not both")
			}
			if dir == "" {
				if dir, err = findDataDir(ctx, a, configPath); err != nil {
					return err
				}
			}
			change, result := node.Hold, "the node is held: start it, and have the operators run nodectl cluster restore"
			if release {
				change, result = node.ReleaseHold, "the node is not held: it uses its log when you start it"
			}
			if err := change(node.Config{Dir: dir}); errors.Is(err, node.ErrInUse) {
				return cli.WithHint("stop the node first: systemctl stop keycustodian", err)
			} else if err != nil {
				return cli.WithHint("run the command as root, and specify the node with --config FILE or --dir DIR", err)
			}
			return a.ReportSuccess(api.Ack{}, "%s", result)
		},
	}
	c.Flags().StringVar(&configPath, "config", "", "the node's configuration `FILE`; by default "+settings.ServiceConfig)
	c.Flags().StringVar(&dir, "dir", "", "the node's data directory `DIR`, if it has no configuration file")
	cli.RejectEmpty(c, "config", "dir")
	c.Flags().BoolVar(&release, "release", false, "end the hold without a restore")
	return c
}

// findDataDir returns the data directory of the node that the file at configPath configures. If configPath is empty,
// that is the node that the environment configures, as in a container, or else the node of the service.
func findDataDir(ctx context.Context, a *cli.App, configPath string) (string, error) {
	if dir := a.Getenv("KEYCUSTODIAN_DIR"); configPath == "" && dir != "" {
		return dir, nil
	}
	var config settings.Config
	err := config.Load(ctx, &cobra.Command{}, a.Getenv, cmp.Or(configPath, settings.ServiceConfig))
	return config.Dir, err
}
