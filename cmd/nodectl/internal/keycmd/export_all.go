package keycmd

import (
	"context"
	"errors"
	"os"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/operator"
)

func keyExportAll(a *cli.App) *cobra.Command {
	var prefix string
	var flags approvecmd.PlanFlags
	c := &cobra.Command{
		Use: "export-all DIR", Short: "export keys for a SmartCard-HSM, with one review", Args: cobra.ExactArgs(1),
		Long: `Exports every enabled key version in one plan, which each approver reviews once. The
files are written to DIR as NAME@VERSION.wrapped, with + in place of each slash.
Versions that already have a file are skipped, and warnings list any others that are
not exported. If the command is interrupted, run it again.`,
		Example: `  nodectl key export-all keys --prefix signing/ --reason "back to a card"`,
		RunE: func(c *cobra.Command, args []string) error {
			flags.Options.Folder = args[0]
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				op := s.Operator()
				p, err := op.PlanExport(ctx, prefix, args[0], flags.Reason, flags.Expires)
				if errors.Is(err, operator.ErrUnchanged) { // nothing is left to export
					p, err = &operator.Plan{}, nil
				} else if err == nil && !flags.DryRun {
					err = os.MkdirAll(args[0], 0o700)
				}
				if err != nil {
					return err
				}
				return flags.Run(ctx, a, op, p)
			})
		},
	}
	c.Flags().StringVar(&prefix, "prefix", "", "only keys whose names begin with `PREFIX`")
	flags.Register(a, c)
	return c
}
