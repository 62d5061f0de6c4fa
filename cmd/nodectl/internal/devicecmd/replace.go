package devicecmd

import (
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func deviceReplace(a *cli.App) *cobra.Command {
	var node, replaces string
	var newDKEK bool
	var f approvecmd.CeremonyFlags
	c := &cobra.Command{
		Use: "replace --node NODE --reason TEXT", Short: "provision a blank device in place of a broken one",
		Long: `Opens the ceremony that provisions a node's blank device with the DKEK. Once enough
operators approve, a threshold of holders release their shares for the device. Every
key is then restored, and verified against its recorded public key. If an approval is
required, the command signs yours and reports that it did.

The command refuses a device that already has the DKEK or is only locked, because that
device needs no shares. Enter the PIN of a locked device, or unblock it with the
SO-PIN. If both are lost, stop the node, delete the file of a software device or reset
a token with its vendor's tool, start the node, and run this command.

A card or token also requires its SO-PIN. If the node has no so-pin-source setting,
run nodectl device enter so-pin first. The node uses an entered SO-PIN only once.

If the node itself replaces a lost node, specify the lost node with --replaces. The
same approval then also covers the reshare that drops the old share, and the command
waits for both ceremonies.`,
		Example: `  nodectl device replace --node node-2 --reason "token broke"
  nodectl device replace --node node-4 --replaces node-2 --reason "host destroyed"`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			if f.Reason == "" {
				return usage.Errorf("device replace requires --reason TEXT, which is shown to the other operators")
			}
			request := api.ReplaceRequest{Node: node, Replaces: replaces, NewDKEK: newDKEK, CeremonyTerms: f.Terms()}
			return approvecmd.RunCeremony(a, c, f, (*operator.Operator).ReplaceDevice, request)
		},
	}
	c.Flags().StringVar(&node, "node", "", "`NODE` with the blank device")
	c.Flags().StringVar(&replaces, "replaces", "", "lost `NODE` that this node replaces; its share is dropped")
	c.Flags().BoolVar(&newDKEK, "new-dkek", false,
		"during a rekey, before keys are rewrapped: load the new DKEK instead of the former one, "+
			"so that the device can generate keys")
	f.Register(c)
	cli.AddNotLostFlag(c, &f.NotLost)
	c.MarkFlagRequired("node")
	a.RegisterEscrowFlags(c)
	return c
}
