package clustercmd

import (
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

func clusterRotateKey(a *cli.App) *cobra.Command {
	var node string
	c := &cobra.Command{
		Use: "rotate-key", Short: "replace the key that identifies a node, over that node's socket", Args: cobra.NoArgs,
		Long: `Replaces the key pair with which a node authenticates and signs. Specify the node's
socket with --addr, and rotate one node at a time. The node's ID, DKEK share and
device do not change. The command fails while a ceremony involves the node.

The other members reject the old key as soon as they learn of the change, so the
node's connections are closed once. The node retains the old key, and cannot rotate
again, until every member knows the new one.

Clients and cluster files switch to the new key automatically, even after several
rotations. Join tokens with the old fingerprint are out of date, so create new ones.`,
		Example: `  nodectl cluster rotate-key`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var rotated api.RotateNodeKeyResponse
			request := api.RotateNodeKeyRequest{Node: node}
			if err := callSocket(ctx, a, api.ClusterRotate, request, &rotated); err != nil {
				return err
			}
			return a.PrintID(rotated, rotated.Fingerprint)
		},
	}
	c.Flags().StringVar(&node, "node", "", "fail unless the socket belongs to `NODE`")
	cli.RejectEmpty(c, "node")
	return c
}
