package clustercmd

import (
	"context"
	"io"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

func clusterToken(a *cli.App) *cobra.Command {
	var expires time.Duration
	var name, via string
	c := &cobra.Command{
		Use: "token", Short: "create a join token for one node, or list or remove tokens",
		Long: `Prints a token with which one node can join the cluster. The token contains a random
secret and the list of operators that you have verified. The cluster stores only the
fingerprint of a key derived from the secret, so no node sees the secret before use.

nodectl cluster change --add needs no join token, and also gives the node keys and a share.`,
		Example: `  nodectl cluster token --expires 1h > token`,
		Args:    cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if expires < time.Minute || expires > fsm.MaxJoinTokenTTL {
				return cli.UsageErrorf("--expires must be between 1 minute and %s", words.Duration(fsm.MaxJoinTokenTTL))
			}
			if name != "" {
				if err := cli.CheckName(name); err != nil {
					return err
				}
			}
			request := api.TokenCreateRequest{Name: name, ExpiresSeconds: int64(expires / time.Second)}
			return createJoinToken(ctx, a, request, via)
		},
	}
	cli.SecondsVar(c.Flags(), &expires, "expires", time.Hour, "`DURATION` after which the token expires")
	c.Flags().StringVar(&name, "name", "", "`NAME` under which the token is listed")
	c.Flags().StringVar(&via, "via", "",
		"`NODE` that the new node contacts to join; by default the first in the cluster file that responds")
	c.AddCommand(tokenList(a), tokenRemove(a))
	return a.WithDualControl(c)
}

// createJoinToken registers a new join token with the cluster and prints it. via optionally names the member that
// the joining node will contact.
func createJoinToken(ctx context.Context, a *cli.App, request api.TokenCreateRequest, via string) error {
	s, err := a.Connect(ctx)
	if err != nil {
		return err
	}
	defer s.RefreshAndClose(ctx)
	text, created, err := s.Operator().CreateJoinToken(ctx, request, via)
	if err != nil {
		return err
	}

	restrictOutputFile(a.Out)
	a.Infof("the token works once, until %s; keep it secret, because anyone who has it can add a node",
		words.Time(created.ExpiresAt))
	return a.PrintResult(
		map[string]any{"token": text, "fingerprint": created.Fingerprint, "expires_at": created.ExpiresAt},
		func(w io.Writer) { cli.Row(w, text) })
}

// restrictOutputFile removes group and world permissions from an empty file to which stdout is redirected.
func restrictOutputFile(out io.Writer) {
	file, ok := out.(*os.File)
	if !ok {
		return
	}
	if info, err := file.Stat(); err == nil && info.Mode().IsRegular() && info.Size() == 0 {
		// This is best effort: the file may belong to another user, or its file system may not support modes.
		file.Chmod(info.Mode().Perm() &^ 0o077)
	}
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
