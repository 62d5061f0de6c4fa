package clustercmd

import (
	"io"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestTablesOnATerminalAndInAPipe(t *testing.T) {
	id, key := strings.Repeat("1f", 16), strings.Repeat("2e", 32)
	rows := []api.Member{{
		Name: "node-1", ID: id, Address: "10.0.0.1:7400", Suffrage: "voter", State: "open", Fingerprint: key,
	}}
	piped := "NAME ID ADDRESS ROLE STATE REACHABLE FINGERPRINT" +
		" node-1 " + id + " 10.0.0.1:7400 voter open no " + key
	show := func(w io.Writer) { printMembers(w, rows) }
	proctest.CheckTable(t, show, piped, []string{"ADDRESS", "-o wide"}, nil)
}
