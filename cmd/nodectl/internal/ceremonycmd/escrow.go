package ceremonycmd

import (
	"maps"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
)

// sayWriters says which command to run on which node once an export or escrow is approved.
func sayWriters(s *cli.Session, c api.Ceremony) {
	o, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil || o.Escrow == nil && o.Kind != fsm.CeremonyExport {
		return
	}
	s.App.Say("next, once it is approved, write the files, each on its node")
	defer s.App.Say("note: that is the socket of the packaged service; " +
		"another node's is in its setting socket, or else in its data folder")
	for _, id := range o.Quorum {
		s.App.Say("on %s: nodectl --addr unix:/run/keycustodian/socket dkek export FILE.pbe",
			describe.NodeName(s.Members(), id))
	}
	if o.Escrow == nil {
		return
	}
	writers := describe.EscrowWriters(o.Escrow, s.Members())
	for _, node := range slices.Sorted(maps.Keys(writers)) {
		s.App.Say("on %s, for %s: nodectl --addr unix:/run/keycustodian/socket dkek escrow FOLDER", node, strings.Join(writers[node], ", "))
	}
}
