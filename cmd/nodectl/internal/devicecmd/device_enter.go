package devicecmd

import (
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

// deviceEnter returns the command group "nodectl device enter", which sends a secret to a running node. The seal secret
// is the secret under which a node encrypts its node key, its share and its software device on disk.
func deviceEnter(a *cli.App) *cobra.Command {
	return cli.GroupCommand("enter", "send a secret to a waiting node over its Unix socket",
		a.SendSecretCommand("device enter seal", api.SecretSeal, "seal secret",
			"send a sealed node its seal secret (same as nodectl seal enter)"),
		a.SendSecretCommand("device enter pin", api.SecretPIN, "PIN",
			"send a node its device's PIN; a wrong PIN uses up one attempt"),
		a.SendSecretCommand("device enter so-pin", api.SecretSOPIN, "SO-PIN",
			"send a node the SO-PIN for one device wipe or device replace"))
}

// deviceReseal returns the command "nodectl device reseal", which replaces a node's seal secret.
func deviceReseal(a *cli.App) *cobra.Command {
	var currentSource, newSource string
	c := &cobra.Command{
		Use: "reseal", Short: "change a node's seal secret, over its Unix socket",
		Args: cobra.NoArgs,
		Long: `Re-encrypts the node's key, DKEK share and software device with a new seal secret.
Generate the secret with nodectl seal new, so that you have a copy, and store it where
the node will read it at its next start. A node without its seal secret is lost.`,
		Example: `  nodectl seal new --out /media/usb/a-2.seal
  nodectl device reseal --present file:/media/usb/a.seal ` +
			`--new file:/media/usb/a-2.seal`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var ack api.Ack
			err := a.SendSecrets(ctx, api.DeviceReseal, &ack,
				cli.SecretInput{Name: "current seal secret", Source: currentSource, IsSealSecret: true},
				cli.SecretInput{Name: "new seal secret", Source: newSource, IsSealSecret: true})
			if err != nil {
				return hints.WrapIfCode(api.CodeNotAllowed,
					"pass the node's current seal secret with --present", err)
			}
			return a.ReportSuccess(ack, "changed the seal secret; the old secret no longer unseals this node")
		},
	}
	c.Flags().StringVar(&currentSource, "present", "prompt", "the current seal secret, "+cli.SourceHelp)
	c.Flags().StringVar(&newSource, "new", "prompt", "the new seal secret, "+cli.SourceHelp)
	return c
}
