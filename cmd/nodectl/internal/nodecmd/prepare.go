package nodecmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

func nodePrepare(a *cli.App) *cobra.Command {
	s := &setup{app: a, embedded: true}
	c := &cobra.Command{
		Use: "prepare", Short: "prepare a node embedded in another program, and print its code", Args: cobra.NoArgs,
		Long: `Prepares a running embedded node to join a cluster, as node setup does for a
standalone node. It checks the device, tells the node which operators to trust, and
prints the node code. The code is public, and the operators need it for cluster
setup, cluster change or node replace.

Specify the operators with --operator for a new cluster, or with --cluster for an
existing one. The node joins a cluster only through a plan that they approve. If the
node restarts before it has joined, run this command again.`,
		Example: `  nodectl --addr unix:/srv/db/socket node prepare --operator alice.person --operator bob.person --operator carol.person
  nodectl --addr unix:/srv/db/socket node prepare --cluster cluster.json`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if err := s.readOperators(ctx, c.Flags().Changed("cluster")); err != nil {
				return err
			}
			a.Addr = a.FlagOrEnv(a.Addr, "NODECTL_ADDR", "")
			return s.run(ctx, s.requireUnsealed)
		},
	}
	s.addPrepareFlags(c)
	return c
}

// addPrepareFlags adds the flags that node setup and node prepare share.
func (s *setup) addPrepareFlags(c *cobra.Command) {
	f := c.Flags()
	f.StringArrayVar(&s.operatorFiles, "operator", nil, "public `FILE` of an operator of the new cluster; repeatable")
	f.StringArrayVar(&s.operatorKeys, "operator-key", nil,
		"an operator's `NAME:KEY`, as printed by nodectl node commands; repeatable")
	f.IntVar(&s.request.Approvals, "approvals", 0,
		"`NUMBER` of operators who must approve; by default 2, or 1 if there is only one operator")
	f.BoolVar(&s.request.Adopt, "adopt", false, "use a SmartCard-HSM's existing DKEK and keys in the new cluster")
	f.StringVar(&s.soPINSource, "so-pin-source", "prompt", "the SO-PIN of a card or token, "+cli.SourceHelp)
}

// requireUnsealed waits for the node to finish starting, and returns its status. It fails if the node is sealed, that
// is, still waiting for a secret.
func (s *setup) requireUnsealed(ctx context.Context) (api.Status, error) {
	status, err := s.waitForStartup(ctx)
	if err == nil && status.Node.State == api.StateSealed {
		err = cli.WithHint("send the missing secret with nodectl --addr "+words.ShellQuote(s.app.Addr)+" seal enter "+
			"(for a PIN: device enter pin), then run this command again",
			&api.Error{Code: api.CodeSealed, Message: status.Node.Missing})
	}
	return status, err
}
