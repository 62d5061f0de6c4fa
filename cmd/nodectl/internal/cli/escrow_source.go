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

// escrowKeyLoader returns a function that reads the caller's escrow keys on first use, or nil if there is no such file.
func (a *App) escrowKeyLoader() func(context.Context) ([]*age.X25519Identity, error) {
	path := a.escrowKeyFile
	if path == "" {
		path = a.EscrowKeyPath()
	}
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
