// Package nodecmd is nodectl node.
package nodecmd

import (
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/replacecmd"
)

// Command returns nodectl node.
func Command(a *cli.App) *cobra.Command {
	return cli.GroupCommand("node", "set up, replace or profile a machine of the cluster",
		nodeSetup(a), nodePrepare(a), nodeCommands(a), replacecmd.Command(a), nodeProfile(a))
}
