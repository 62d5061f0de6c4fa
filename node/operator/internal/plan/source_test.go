package plan

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
)

func TestCommandsNameTheActualEscrowFiles(t *testing.T) {
	source := Source{At: []api.ImportPart{{Files: 2}}, People: []string{"alice", "bob"}}
	lines := source.Commands(&Step{Plan: &Plan{Doc: &plandoc.Document{}}}, "SOCKET", map[string]string{"alice": "my share"}, nil)
	if !strings.Contains(lines[0], "dkek enter 'my share' --identity alice.key . --identity bob.key") {
		t.Errorf("got %q", lines)
	}
}
