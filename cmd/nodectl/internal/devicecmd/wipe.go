package devicecmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

func deviceWipe(a *cli.App) *cobra.Command {
	var node string
	var acceptLoss bool
	c := &cobra.Command{
		Use: "wipe --node NODE --yes", Short: "erase a node's device", Args: cobra.NoArgs,
		Long: `Erases a node's device, including its DKEK. Every key that the cluster has acknowledged
remains as a wrapped key in every node's log, and in the other devices that hold it.
To restore the keys to this device, run nodectl device replace, which requires
approvals and a threshold of DKEK shares. The last working device for a key is erased
only with --accept-loss, because the key cannot be used until then.

The command fails if the device holds an object that belongs to no acknowledged key
(see nodectl device quarantine). It also fails if too few holders respond with a
readable share to reprovision the device, even if other devices hold the keys. The
node verifies that the request is signed with your key, unless you connect through
its Unix socket.

A card or token also requires its SO-PIN. If the node has no so-pin-source setting,
run nodectl device enter so-pin first. The node uses an entered SO-PIN only once, so
enter it again before device replace.`,
		Example: "  nodectl device wipe --node node-2",
		RunE: func(c *cobra.Command, _ []string) error {
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				wipe := s.Operator().WipeDevice
				if acceptLoss {
					wipe = s.Operator().WipeLastDevice
				}
				d, ack, err := wipe(ctx, node)
				if err != nil {
					return err
				}
				return a.ReportSuccess(ack,
					"erased; to reprovision the device, run nodectl device replace --node %s --reason TEXT", d.Name)
			})
		},
	}
	c.Flags().StringVar(&node, "node", "", "`NODE` whose device to erase")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	c.Flags().BoolVar(&acceptLoss, "accept-loss", false, "erase the device even if it is the last working one for a key")
	c.MarkFlagRequired("node")
	return c
}
