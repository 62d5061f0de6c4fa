package cli

import (
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/node/api"
)

// SendSecretCommand returns a command that reads one secret and sends it to route over a node's Unix socket. path is
// the command's full name without "nodectl", such as "seal enter".
func (a *App) SendSecretCommand(path, route, secretName, short string) *cobra.Command {
	var source string
	c := &cobra.Command{
		Use: path[strings.LastIndex(path, " ")+1:], Short: short, Args: cobra.NoArgs,
		Example: "  nodectl " + path,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var health api.Health
			input := SecretInput{Name: secretName, Source: source, IsSealSecret: route == api.SecretSeal}
			if err := a.SendSecrets(ctx, route, &health, input); err != nil {
				return err
			}
			if route == api.SecretSOPIN { // the node's state does not show this
				a.Infof("the node received the SO-PIN")
			}
			a.Infof("the node is %s", health.State)
			return a.PrintResult(health, func(w io.Writer) { Row(w, health.State, health.Missing) })
		},
	}
	c.Flags().StringVar(&source, "source", "prompt", SourceHelp)
	return c
}
