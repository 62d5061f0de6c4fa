package cli

import (
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/node/api"
)

// EnterCommand returns a command that gives a node one secret. path has the words after nodectl.
func (a *App) EnterCommand(path, route, what, short string) *cobra.Command {
	var source string
	c := &cobra.Command{
		Use: path[strings.LastIndex(path, " ")+1:], Short: short, Args: cobra.NoArgs,
		Example: "  nodectl --addr unix:/run/keycustodian/socket " + path,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var health api.Health
			question := Question{What: what, Source: source, Key: route == api.SecretSeal}
			if err := a.Enter(ctx, route, &health, question); err != nil {
				return err
			}
			a.Say("the node is %s", health.State)
			return a.Show(health, func(w io.Writer) { Row(w, health.State, health.Missing) })
		},
	}
	c.Flags().StringVar(&source, "source", "prompt", SourceHelp)
	return c
}
