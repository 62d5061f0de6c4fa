// Package nodecmd implements nodectl node, whose subcommands prepare a machine to join a cluster, hold a node for a
// restore, and profile a running node. Package clustercmd implements node replace, which runs a plan.
//
// Most of the code belongs to node setup; start with setup.run. That command checks the machine, writes the
// configuration and the seal secret (which encrypts the node's secrets on disk), starts the node and prints its node
// code: the public description by which operators add the node to a plan.
//
// The package maintains these invariants:
//
//   - An interrupted node setup can be repeated. It does not overwrite a configuration file or a seal secret.
//   - The backup copy of a new seal secret is written before the machine stores the secret.
package nodecmd

import (
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clustercmd"
)

// Command returns the nodectl node command.
func Command(a *cli.App) *cobra.Command {
	return cli.GroupCommand("node", "set up, replace, hold or profile a machine of the cluster",
		nodeSetup(a), nodePrepare(a), nodeCommands(a), clustercmd.ReplaceCommand(a), nodeHold(a), nodeProfile(a))
}
