package cli

import (
	"cmp"
	"context"

	"filippo.io/age"
	"github.com/spf13/cobra"
)

// RegisterEscrowFlags adds the flags of a command that may have to supply the DKEK to a node that does not store it.
func (a *App) RegisterEscrowFlags(c *cobra.Command) {
	c.Flags().StringVar(&a.escrowDir, "escrow", "",
		"for a sole node with hardware: the `DIR` of your escrow file; by default the current directory")
	c.Flags().StringVar(&a.escrowKeyFile, "identity", "",
		"`KEYFILE` containing your escrow key; by default NAME.key beside your NAME.pem")
	RejectEmpty(c, "escrow", "identity")
}

// SetEscrowSource is like [App.RegisterEscrowFlags], for a command that has its own flags for the two paths.
func (a *App) SetEscrowSource(dir, keyFile string) { a.escrowDir, a.escrowKeyFile = dir, keyFile }

// ownEscrowKeyLoader returns the [App.EscrowKeyLoader] for --identity, or else for the caller's default key file.
func (a *App) ownEscrowKeyLoader() func(context.Context) ([]*age.X25519Identity, error) {
	if a.escrowKeyFile != "" {
		return a.EscrowKeyLoader(a.escrowKeyFile)
	}
	return a.EscrowKeyLoader(a.EscrowKeyPath())
}

// EscrowKeyLoader returns a function that reads the escrow keys in path on first use, or nil if path is empty.
func (a *App) EscrowKeyLoader(path string) func(context.Context) ([]*age.X25519Identity, error) {
	if path == "" {
		return nil
	}
	var keys []*age.X25519Identity
	return func(ctx context.Context) (_ []*age.X25519Identity, err error) {
		if keys == nil {
			keys, err = a.ReadIdentities(ctx, path)
		}
		return keys, err
	}
}

func (a *App) escrowDirOrDefault() string { return cmp.Or(a.escrowDir, ".") }
