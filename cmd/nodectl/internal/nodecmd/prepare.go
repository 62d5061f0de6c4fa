package nodecmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

func nodePrepare(a *cli.App) *cobra.Command {
	s := &setup{app: a, embedded: true}
	c := &cobra.Command{
		Use: "prepare", Short: "prepare a node that runs in another program, and print its code", Args: cobra.NoArgs,
		Long: `Does for a running embedded node what node setup does after it has started one. It
checks the device, names the operators, and prints the node code, which is public.
The operators need it for cluster setup, cluster change or node replace.

The node enters a cluster only by a plan that these operators approve: those of
--operator for a new cluster, or those in the file of --cluster. It forgets them if
it restarts before that. Then run this command again.`,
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
	f.StringArrayVar(&s.operatorFiles, "operator", nil, "public `FILE` of an operator of the new cluster; repeat it")
	f.StringArrayVar(&s.operatorKeys, "operator-key", nil, "an operator as `NAME:KEY`, from node commands; repeat it")
	f.IntVar(&s.request.Approvals, "approvals", 0, "`NUMBER` of them who must approve; by default 2, or the only one")
	f.BoolVar(&s.request.Adopt, "adopt", false, "keep the DKEK and keys of a SmartCard-HSM for the new cluster")
	f.StringVar(&s.soPINSource, "so-pin-source", "prompt", "the SO-PIN of a card or token, "+cli.SourceHelp)
}

// requireUnsealed waits for the node to finish starting, and returns its status. It fails if the node is sealed, that
// is, still waiting for a secret.
func (s *setup) requireUnsealed(ctx context.Context) (api.Status, error) {
	status, err := s.waitForStartup(ctx)
	if err == nil && status.Node.State == api.StateSealed {
		err = cli.WithHint("give it what it lacks with nodectl --addr "+s.app.Addr+" device enter, and run this again",
			&api.Error{Code: api.CodeSealed, Message: status.Node.Missing})
	}
	return status, err
}
