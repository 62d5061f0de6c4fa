package devicecmd

import (
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func deviceReplace(a *cli.App) *cobra.Command {
	var node, replaces string
	var newDKEK bool
	var f ceremonycmd.CeremonyFlags
	c := &cobra.Command{
		Use: "replace --node NODE --reason TEXT", Short: "provision a blank device in place of a broken one",
		Long: `Opens the ceremony that provisions a node's blank device with the DKEK. Once enough
operators approve, a threshold of holders release their shares for the device. Then
every key is restored, and verified under its old public key. If an approval is
needed, the command signs your own, and says so.

A device that has the DKEK, or that is only locked, is refused: it needs no shares.
Enter the PIN of a locked device, or unblock it with the SO-PIN. If both are lost,
stop the node, delete the file of a software device or reset a token with its own
tool, start the node, and run this command.

A card or token also needs its SO-PIN. Without a so-pin-source, enter it before the
command, with device enter so-pin. The node uses an entered SO-PIN once.

If the node itself replaces one that is gone, name that one with --replaces. The
same approval then also covers the reshare that drops the old share, and --wait
waits for both.`,
		Example: `  nodectl device replace --node node-2 --reason "token broke" --wait
  nodectl device replace --node node-4 --replaces node-2 --reason "host destroyed" --wait`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			if f.Reason == "" {
				return cli.UsageErrorf("device replace wants --reason TEXT: other operators read it")
			}
			request := api.ReplaceRequest{Node: node, Replaces: replaces, NewDKEK: newDKEK, CeremonyTerms: f.Terms()}
			return ceremonycmd.RunCeremony(a, c, f, (*operator.Operator).ReplaceDevice, request)
		},
	}
	c.Flags().StringVar(&node, "node", "", "`NODE` with the blank device")
	c.Flags().StringVar(&replaces, "replaces", "", "`NODE` that is gone, and whose share is dropped")
	c.Flags().BoolVar(&newDKEK, "new-dkek", false,
		"in a rekey before the rewrap: give it the new DKEK, so that it makes keys, and not the former one")
	f.Register(c)
	c.MarkFlagRequired("node")
	return c
}
