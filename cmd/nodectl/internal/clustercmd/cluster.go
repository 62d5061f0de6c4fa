// Package clustercmd implements nodectl cluster, whose subcommands set up, inspect, change, back up and restore a
// cluster. It also has the two other commands that run a plan to change members or shares: node replace, and the
// plan of operator remove. Package operator drafts and executes the plans; an interrupted command resumes when it is
// run again.
//
// Start with [Command], which lists the subcommands. A file's name begins with its subcommand, and fetch.go implements
// cluster backup fetch. The reconnect and rotate-key subcommands act on a single node through its Unix socket. Most
// others find the nodes in the cluster file, which is the caller's list of the members' addresses and key fingerprints.
package clustercmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// Command returns the "nodectl cluster" command with its subcommands.
func Command(a *cli.App) *cobra.Command {
	return cli.GroupCommand("cluster", "set up, diagnose, change, back up and restore the cluster",
		clusterSetup(a),
		clusterChange(a),
		clusterMembers(a),
		clusterRemove(a),
		clusterRotateKey(a),
		clusterReconnect(a),
		clusterStatus(a),
		clusterDiagnose(a),
		clusterRefresh(a),
		clusterAccept(a),
		clusterToken(a),
		clusterBackup(a),
		clusterRestore(a),
		clusterUpgrade(a),
		clusterResetTime(a),
	)
}

// callSocket sends one request to a node over its Unix socket, and shows progress while it waits for the response.
func callSocket(ctx context.Context, a *cli.App, route string, request, response any) error {
	socket, err := a.SocketClient()
	if err != nil {
		return err
	}
	defer socket.Close()
	defer a.StartProgress(describe.RouteActivity(route))()
	_, err = socket.Do(ctx, route, request, response)
	return err
}
