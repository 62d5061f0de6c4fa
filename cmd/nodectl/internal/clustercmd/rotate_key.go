package clustercmd

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

func clusterRotateKey(a *cli.App) *cobra.Command {
	var node string
	c := &cobra.Command{
		Use: "rotate-key", Short: "give a node a new key, over that node's socket", Args: cobra.NoArgs,
		Long: `Gives the node whose socket --addr names a new key pair, by which others recognise
it and with which it signs. Its ID, share and device stay. The other members
refuse the former key as soon as they hear of the change, which closes the node's
connections once. The node keeps the former key until every member knows the new
one, and cannot rotate again before that. Refused while a ceremony involves the
node.

Join tokens that name the former fingerprint are out of date: make new ones.
Clients and cluster files follow a node from a former key to its new one, also
after several rotations. Rotate one node at a time.`,
		Example: `  nodectl --addr unix:/run/keycustodian/socket cluster rotate-key`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var rotated api.RotateNodeKeyResponse
			request := api.RotateNodeKeyRequest{Node: node}
			if err := callSocket(ctx, a, api.ClusterRotate, request, &rotated); err != nil {
				return err
			}
			return a.PrintResult(rotated, func(w io.Writer) { cli.Row(w, rotated.Fingerprint) })
		},
	}
	c.Flags().StringVar(&node, "node", "", "`NODE` that must be the one behind the socket")
	return c
}
