package clustercmd

import (
	"errors"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

func clusterReconnect(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "reconnect HOST:PORT...", Short: "send a node the new addresses of other members, over that node's socket",
		Args: cobra.MinimumNArgs(1),
		Long: `Sends a node the current addresses of other members. Specify the node's socket with
--addr. Use this command if members cannot find each other because some changed address
while others were down. The address of any one member is enough, because members
exchange the addresses that they know.

A responding node must authenticate with a member's key. The command needs no quorum and
is safe to repeat. It exits with 1 if no member responds at any of the addresses.`,
		Example: "  nodectl cluster reconnect 10.0.0.2:7400",
		RunE: func(c *cobra.Command, addresses []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var found api.ReconnectResponse
			request := api.ReconnectRequest{Addresses: addresses}
			if err := callSocket(ctx, a, api.ClusterReconnect, request, &found); err != nil {
				return err
			}

			err := a.PrintResult(found, func(w io.Writer) {
				cli.Header(w, "ADDRESS", "MEMBER", cli.Column{Name: "ID", ID: true}, "ERROR")
				for _, answer := range found.Answers {
					cli.Row(w, answer.Address, answer.Name, answer.Node, api.OneLine(answer.Error))
				}
			})
			isMember := func(answer api.ReconnectAnswer) bool { return answer.Node != "" }
			if err == nil && !slices.ContainsFunc(found.Answers, isMember) {
				err = cli.WithHint(
					"specify the current address of a running member, from its advertise or listen setting",
					errors.New("no cluster member responded at the specified addresses"))
			}
			return err
		},
	}
}
