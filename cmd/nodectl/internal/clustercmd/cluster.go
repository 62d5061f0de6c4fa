// Package clustercmd is nodectl cluster.
package clustercmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/backupcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/diagnose"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/replacecmd"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
)

// Command returns nodectl cluster.
func Command(a *cli.App) *cobra.Command {
	return cli.GroupCommand("cluster", "set up, diagnose, change, back up and restore the cluster",
		clusterSetup(a),
		replacecmd.ChangeCommand(a),
		clusterInit(a),
		clusterToken(a),
		clusterJoin(a),
		clusterMembers(a),
		clusterRemove(a),
		clusterLeave(a),
		clusterRotateKey(a),
		clusterReconnect(a),
		clusterStatus(a),
		diagnose.Command(a),
		clusterRefresh(a),
		clusterAccept(a),
		backupcmd.BackupCommand(a),
		backupcmd.RestoreCommand(a),
		backupcmd.RecoverCommand(a),
		backupcmd.ResumeCommand(a),
		clusterUpgrade(a),
	)
}

// callSocket sends one request to a node over its own socket.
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
