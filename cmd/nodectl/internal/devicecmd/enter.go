package devicecmd

import (
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

// deviceEnter returns the command group "nodectl device enter", which sends a PIN to a running node.
func deviceEnter(a *cli.App) *cobra.Command {
	return cli.GroupCommand("enter", "send a PIN to a waiting node over its Unix socket",
		a.SendSecretCommand("device enter pin", api.SecretPIN, "PIN",
			"send a node its device's PIN; a wrong PIN uses up one attempt"),
		a.SendSecretCommand("device enter so-pin", api.SecretSOPIN, "SO-PIN",
			"send a node the SO-PIN for one device wipe or device replace"))
}
