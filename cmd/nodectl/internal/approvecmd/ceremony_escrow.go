package approvecmd

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// printExportInstructions prints the command to run on each node once a DKEK export or an escrow is approved. Both
// ceremonies produce files from which the DKEK can be recovered, and each file must be requested on the Unix socket
// of the node that writes it. Nothing is printed for other ceremonies.
func printExportInstructions(ctx context.Context, s *cli.Session, c api.Ceremony) {
	request, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil || (request.Escrow == nil && request.Kind != fsm.CeremonyExport) {
		return
	}
	s.App.Infof("next, once the ceremony is approved, write the files by running each command on its node")
	status, _ := s.ClusterStatus(ctx)                    // without a status, assume that the node is not embedded
	nodectl := hints.SocketCommand(status.Node.Embedded) // how to invoke nodectl on the node's socket
	if !status.Node.Embedded {
		// The note is deferred so that it appears below the commands.
		defer s.App.Infof("note: these commands use the socket of the packaged service; " +
			"for other installations, use the path in the node's socket setting, or the socket in its data directory")
	}
	// Quorum is not a Raft majority here. It lists the holders that each write their partial in an export.
	for _, id := range request.Quorum {
		s.App.Infof("on %s: %s dkek export FILE.pbe", describe.NodeName(s.Members(), id), nodectl)
	}
	if request.Escrow == nil {
		return
	}
	writers := describe.EscrowWriters(request.Escrow, s.Members())
	for _, node := range slices.Sorted(maps.Keys(writers)) {
		s.App.Infof("on %s, for %s: %s dkek escrow DIR", node, strings.Join(writers[node], ", "), nodectl)
	}
}
