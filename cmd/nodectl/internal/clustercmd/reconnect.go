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
		Use: "reconnect HOST:PORT...", Short: "tell a node where other members are now, over that node's socket",
		Args: cobra.MinimumNArgs(1),
		Long: `Tells the node whose socket --addr names one or more addresses at which other
members are now. Use it when members moved while others were down, so that they do
not find each other. One address that leads to any member is enough, since members
tell each other where all are.

Only a node with a member's key counts as an answer. The command needs no quorum,
can be repeated, and exits 1 where no member answers at any of the addresses.`,
		Example: "  nodectl --addr unix:/run/keycustodian/socket cluster reconnect 10.0.0.2:7400",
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
					"give the present address of a running member: advertise or listen in its configuration",
					errors.New("no member answers there"))
			}
			return err
		},
	}
}
