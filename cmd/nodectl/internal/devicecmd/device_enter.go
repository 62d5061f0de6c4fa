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
	return cli.GroupCommand("enter", "give a node a secret that it waits for, over its socket",
		a.SendSecretCommand("device enter seal", api.SecretSeal, "seal secret",
			"give a sealed node its seal secret, as nodectl seal enter does"),
		a.SendSecretCommand("device enter pin", api.SecretPIN, "PIN",
			"give the node its device's PIN; a wrong one costs one try"),
		a.SendSecretCommand("device enter so-pin", api.SecretSOPIN, "SO-PIN",
			"give the node the SO-PIN for one device wipe or device replace"))
}

// deviceReseal returns the command "nodectl device reseal", which replaces a node's seal secret.
func deviceReseal(a *cli.App) *cobra.Command {
	var currentSource, newSource string
	c := &cobra.Command{
		Use: "reseal", Short: "seal a node's key and share under a new seal secret, over its socket",
		Args: cobra.NoArgs,
		Long: `Seals the node's key, its share and its software device under a new seal secret.
Make the new one with nodectl seal new, so that there is a copy, and put it where
the node reads it at its next start: without its seal secret the node is lost.`,
		Example: `  nodectl seal new --out /media/usb/a-2.seal
  nodectl --addr unix:/run/keycustodian/socket device reseal --present file:/media/usb/a.seal ` +
			`--new file:/media/usb/a-2.seal`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var ack api.Ack
			err := a.SendSecrets(ctx, api.DeviceReseal, &ack,
				cli.SecretInput{Name: "present seal secret", Source: currentSource, IsSealSecret: true},
				cli.SecretInput{Name: "new seal secret", Source: newSource, IsSealSecret: true})
			if err != nil {
				return hints.WrapIfCode(api.CodeNotAllowed,
					"give the seal secret that the node runs under with --present", err)
			}
			return a.ReportSuccess(ack, "sealed under the new secret: the old seal secret opens nothing any more")
		},
	}
	c.Flags().StringVar(&currentSource, "present", "prompt", "the present seal secret, "+cli.SourceHelp)
	c.Flags().StringVar(&newSource, "new", "prompt", "the new seal secret, "+cli.SourceHelp)
	return c
}
