package clustercmd

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// clusterToken returns the commands for join tokens that an interrupted plan, a program or a repair has left valid.
func clusterToken(a *cli.App) *cobra.Command {
	return cli.GroupCommand("token", "list or revoke the unused join tokens of plans and programs",
		tokenList(a), tokenRemove(a))
}

func tokenList(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "list", Short: "list join tokens by their fingerprints", Args: cobra.NoArgs,
		Example: `  nodectl cluster token list`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var list api.Tokens
			if err := a.Call(ctx, api.TokenList, nil, &list); err != nil {
				return err
			}
			return a.PrintResult(list, func(w io.Writer) {
				cli.Header(w, cli.Column{Name: "FINGERPRINT", ID: true}, "NAME", "EXPIRES", "USED",
					"MADE BY")
				for _, t := range list.Tokens {
					cli.Row(w, t.Fingerprint, t.Name, words.Time(t.ExpiresAt), cli.YesNo(t.Used), t.Made)
				}
			})
		},
	}
}

func tokenRemove(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "remove FINGERPRINT", Short: "revoke a join token", Args: cobra.ExactArgs(1),
		Example: "  nodectl cluster token remove 8f8a7fef",
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var ack api.Ack
			if err := a.Call(ctx, api.TokenRemove, api.TokenRemoveRequest{Fingerprint: args[0]}, &ack); err != nil {
				return err
			}
			return a.ReportSuccess(ack, "removed token %s", args[0])
		},
	}
}
