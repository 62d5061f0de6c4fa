package devicecmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

func deviceWipe(a *cli.App) *cobra.Command {
	var node string
	c := &cobra.Command{
		Use: "wipe --node NODE --yes", Short: "erase a node's device", Args: cobra.NoArgs,
		Long: `Erases the device with its DKEK. Every key that the cluster has acknowledged remains
as a wrapped key in all logs, and in the other devices that hold it. Only nodectl
device replace brings the keys back into this device, with its approvals and as many
shares as the threshold says. Until then keys that no other device holds cannot be
used; in a cluster of one node those are all keys.

Refused if the device holds an object that belongs to no acknowledged key (see nodectl
device quarantine). Also refused if too few holders answer with a readable share to
provision the device again, whatever other devices hold. Your key signs the request,
and the node checks that; over the node's own socket no signature is needed.

A card or token also needs its SO-PIN. Without a so-pin-source, enter it before the
command, with device enter so-pin. The node uses an entered SO-PIN once, so enter it
again before device replace.`,
		Example: "  nodectl device wipe --node node-2",
		RunE: func(c *cobra.Command, _ []string) error {
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				d, ack, err := s.Operator().WipeDevice(ctx, node)
				if err != nil {
					return err
				}
				return a.ReportSuccess(ack,
					"erased; nodectl device replace --node %s fills it again, with --reason TEXT", d.Name)
			})
		},
	}
	c.Flags().StringVar(&node, "node", "", "`NODE`")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	c.MarkFlagRequired("node")
	return c
}
