package keycmd

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// addOptionFlags adds a flag for each of a key's options to a command that creates, imports or changes a key.
func addOptionFlags(c *cobra.Command, options *api.KeyOptions) {
	c.Flags().IntVar(&options.Copies, "copies", 0,
		"`NUMBER` of devices that must hold a new version; 0 uses the cluster's policy")
}

// specifiedOptions returns the edit that sets the options whose flags are on the command line.
func specifiedOptions(c *cobra.Command, options api.KeyOptions) (edit api.KeyOptionsEdit) {
	if c.Flags().Changed("copies") {
		edit.Copies = &options.Copies
	}
	return edit
}

// showOptions prints the rows of key show that describe a key's options.
func showOptions(w io.Writer, options api.KeyOptions) {
	cli.Row(w, "copies", "at least "+words.Count(options.Copies, "device")+" must hold a new version")
}
