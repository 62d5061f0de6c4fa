package ceremonycmd

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

// printWriteInstructions prints the command to run on each node once a DKEK export or an escrow is approved. It
// prints nothing for other ceremonies.
func printWriteInstructions(ctx context.Context, s *cli.Session, c api.Ceremony) {
	request, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil || (request.Escrow == nil && request.Kind != fsm.CeremonyExport) {
		return
	}
	s.App.Infof("next, once it is approved, write the files, each on its node")
	status, _ := s.ClusterStatus(ctx) // without a status, assume the packaged service
	nodectl := hints.SocketCommand(status.Node.Embedded)
	if !status.Node.Embedded {
		defer s.App.Infof("note: that is the socket of the packaged service; " +
			"another node's is in its setting socket, or else in its data folder")
	}
	for _, id := range request.Quorum {
		s.App.Infof("on %s: %s dkek export FILE.pbe", describe.NodeName(s.Members(), id), nodectl)
	}
	if request.Escrow == nil {
		return
	}
	writers := describe.EscrowWriters(request.Escrow, s.Members())
	for _, node := range slices.Sorted(maps.Keys(writers)) {
		s.App.Infof("on %s, for %s: %s dkek escrow FOLDER", node, strings.Join(writers[node], ", "), nodectl)
	}
}
