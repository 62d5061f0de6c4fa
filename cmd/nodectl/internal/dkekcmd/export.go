package dkekcmd

import (
	"context"
	"errors"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func dkekExport(a *cli.App) *cobra.Command {
	var request api.ExportDKEKRequest
	var holders []string
	var passwordSource string
	var ceremonyFlags ceremonycmd.CeremonyFlags
	c := &cobra.Command{
		Use: "export [FILE.pbe]", Short: "export the DKEK as share files, each written at another holder",
		Long: `Takes the DKEK out of the cluster: from its share files (.pbe), sc-hsm-tool provisions
a SmartCard-HSM with the DKEK, without this program. As many holders as the threshold
says (t) write one file each. All t files are needed, and no command writes more than
one. That takes two steps:

Without FILE it opens the ceremony, as an operator, for the holders that are
named, or for the first t that can give their share.

With FILE, run it on each of these nodes, over its socket, when operators have
approved. It asks for a password, and writes that holder's file encrypted under
it. Then, on a card:

  sc-hsm-tool --initialize --dkek-shares t
  sc-hsm-tool --import-dkek-share FILE.pbe        t times

Anybody who has all t files and their passwords has every key, for ever: a reshare
does not change that.`,
		Example: `  nodectl dkek export --reason "to cards, for the vault"
  nodectl --addr unix:/run/keycustodian/socket dkek export share-a.pbe`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, files []string) error {
			if len(files) == 1 {
				if len(holders) > 0 {
					return cli.UsageErrorf("open the export with --holder first; " +
						"write the file on the holder when it is approved")
				}
				return writeShareFile(a, c, files[0], passwordSource)
			}
			request.CeremonyTerms = ceremonyFlags.Terms()
			request.Holders = holders
			return ceremonycmd.RunCeremony(a, c, ceremonyFlags, (*operator.Operator).ExportDKEK, request)
		},
	}
	c.Flags().StringArrayVar(&holders, "holder", nil,
		"`NODE` that writes a file; repeatable, exactly as many as the threshold")
	c.Flags().StringVar(&passwordSource, "password-source", "prompt", "the file's password, "+cli.SourceHelp)
	ceremonyFlags.Register(c)
	return c
}

// writeShareFile writes the local node's share file for an approved export. The node receives a key that is derived
// from the password, not the password itself.
func writeShareFile(a *cli.App, c *cobra.Command, name, source string) error {
	return withSocketSession(a, c, func(ctx context.Context, s *cli.Session) error {
		deriveKey := func(ctx context.Context) (*secret.Bytes, error) { return deriveShareKey(ctx, a, name, source) }
		ceremony, err := s.Operator().WriteShareFile(ctx, name, deriveKey)
		if err != nil {
			return err
		}
		return a.PrintResult(ceremony, func(w io.Writer) { cli.Row(w, name) })
	})
}

// deriveShareKey reads a password from source and derives the encryption key of a share file from it. At a prompt,
// the user must type the password twice.
func deriveShareKey(ctx context.Context, a *cli.App, name, source string) (*secret.Bytes, error) {
	password, err := readPassword(ctx, source, "password for "+name)
	if err != nil {
		return nil, err
	}
	defer password.Wipe()
	if source == "prompt" {
		again, err := readPassword(ctx, source, "the same password again")
		if err != nil {
			return nil, err
		}
		defer again.Wipe()
		if !again.Equal(password) {
			return nil, cli.WithHint("try again; nothing was released", errors.New("the two passwords differ"))
		}
	}
	blank := password.Len() == 0
	if !blank {
		password.With(func(p []byte) { blank = secret.IsBlank(p) })
	}
	if blank {
		return nil, cli.WithHint("give one that nobody can guess: it alone protects the file",
			errors.New("the password is empty"))
	}
	progress := a.ProgressLine()
	defer progress.End()
	return keyblob.NewShareKey(ctx, password, progress.Percent("encrypting "+name))
}
