package plancmd

import (
	"context"
	"fmt"
	"os"

	"filippo.io/age"
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/operator"
)

// RegisterFileFlags adds the flags for plans that write backups or escrow files.
func (f *Flags) RegisterFileFlags(c *cobra.Command) {
	c.Flags().StringVar(&f.Options.Folder, "dir", ".", "`FOLDER` for the backups and escrow files of the plan")
	c.Flags().StringVar(&f.identity, "identity", "",
		"`KEYFILE` with your age key, to check your escrow file; by default NAME.key beside your NAME.pem")
}

// EscrowKeyLoader returns a function that reads and caches the caller's age keys, which decrypt their escrow file. It
// also stores the function in f.Options. It returns nil if --identity is not set and there is no default key file.
func (f *Flags) EscrowKeyLoader(a *cli.App) func(context.Context) ([]*age.X25519Identity, error) {
	if f.identity == "" {
		f.identity = a.EscrowKeyPath()
	}
	if f.identity != "" && f.Options.EscrowKeys == nil {
		var keys []*age.X25519Identity
		f.Options.EscrowKeys = func(ctx context.Context) (_ []*age.X25519Identity, err error) {
			if keys == nil {
				keys, err = a.ReadIdentities(ctx, f.identity)
			}
			return keys, err
		}
	}
	return f.Options.EscrowKeys
}

// prepareFiles sets up the escrow key loader, and checks that --dir is writable if the caller will store files there.
// That applies to every approver of an escrow step, and to the author of a backup step. It runs before the review.
func (f *Flags) prepareFiles(a *cli.App, p *operator.Plan) error {
	f.EscrowKeyLoader(a)
	for _, s := range p.Steps {
		if s.Kind != "escrow" && (s.Kind != "backup" || !p.Mine) {
			continue
		}
		probe, err := os.MkdirTemp(f.Options.Folder, ".nodectl")
		if err != nil {
			return cli.WithHint("name a folder that exists and that you can write to with --dir",
				fmt.Errorf("the plan's files cannot be stored: %w", err))
		}
		return os.Remove(probe)
	}
	return nil
}
