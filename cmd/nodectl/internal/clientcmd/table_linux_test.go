package clientcmd

import (
	"io"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestTablesOnATerminalAndInAPipe(t *testing.T) {
	key := strings.Repeat("2e", 32)
	rows := []api.Client{{
		Name: "app", Role: "user", Prefixes: []string{""}, Verbs: []api.Verb{"sign", "list"}, Fingerprint: key,
	}}
	piped := "NAME ROLE PREFIXES VERBS FINGERPRINT ADDED BY GRANTED BY" +
		" app user (all keys) sign, list " + key + " not known not known"
	show := func(w io.Writer) { printClients(w, rows) }
	proctest.CheckTable(t, show, piped, []string{"(all keys)"}, nil)
}
