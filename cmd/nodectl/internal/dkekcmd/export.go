package dkekcmd

import (
	"context"
	"errors"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func dkekExport(a *cli.App) *cobra.Command {
	var request api.ExportDKEKRequest
	var holders []string
	var passwordSource string
	ceremonyFlags := approvecmd.CeremonyFlags{NeedsFiles: true}
	c := &cobra.Command{
		Use: "export [FILE.pbe]", Short: "export the DKEK as share files, each written on a different node",
		Long: `Exports the DKEK as share files (.pbe), from which sc-hsm-tool can provision a
SmartCard-HSM without this program. A threshold of holders (t) write one file each.
All t files are required, and no command writes more than one. This takes two steps.

First, as an operator, run the command without FILE to open the ceremony. It uses the
nodes in --holder, or by default the first t holders whose shares are available.

Once the ceremony is approved, run the command with FILE on each of those nodes,
through its Unix socket. It prompts for a password, and writes that holder's file,
encrypted with the password. To load the files into a card, run:

  sc-hsm-tool --initialize --dkek-shares t
  sc-hsm-tool --import-dkek-share FILE.pbe        t times

Anyone who has all t files and their passwords can decrypt every key. The files never
expire, and a reshare does not invalidate them.`,
		Example: `  nodectl dkek export --reason "to cards, for the vault"
  nodectl dkek export share-a.pbe`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, files []string) error {
			if len(files) == 1 {
				if len(holders) > 0 {
					return usage.Errorf("--holder cannot be combined with a file name: " +
						"open the export with --holder first, and write the file on that node once it is approved")
				}
				return writeShareFile(a, c, files[0], passwordSource)
			}
			request.CeremonyTerms = ceremonyFlags.Terms()
			request.Holders = holders
			return approvecmd.RunCeremony(a, c, ceremonyFlags, (*operator.Operator).ExportDKEK, request)
		},
	}
	c.Flags().StringArrayVar(&holders, "holder", nil,
		"`NODE` that writes a file; repeatable; the number of nodes must equal the threshold")
	c.Flags().StringVar(&passwordSource, "password-source", "prompt", "the file's password, "+cli.SourceHelp)
	ceremonyFlags.Register(c)
	return c
}

// writeShareFile writes the local node's share file for an approved export. The node receives a key that is derived
// from the password, not the password itself.
func writeShareFile(a *cli.App, c *cobra.Command, name, source string) error {
	kinds := []fsm.CeremonyKind{fsm.CeremonyExport}
	return withSocketSession(a, c, kinds, func(ctx context.Context, s *cli.Session) error {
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
			return nil, cli.WithHint("try again; no share was exported", errors.New("the two passwords differ"))
		}
	}
	blank, isUTF8 := password.Len() == 0, false
	if !blank {
		password.With(func(p []byte) { blank, isUTF8 = secret.IsBlank(p), secret.IsUTF8(p) })
	}
	if blank {
		return nil, cli.WithHint("choose a strong password: it is the file's only protection",
			errors.New("the password is empty"))
	}
	if !isUTF8 {
		return nil, cli.WithHint("save the password's file as UTF-8", errors.New("the password must be UTF-8 text"))
	}
	progress := a.ProgressLine()
	defer progress.End()
	return keyblob.NewShareKey(ctx, password, progress.Percent("encrypting "+name))
}
