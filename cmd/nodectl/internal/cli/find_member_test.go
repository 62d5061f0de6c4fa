package cli_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestFindMember(t *testing.T) {
	members := []api.Endpoint{{ID: "aaaa11", Name: "node-1"}, {ID: "aaaa22", Name: "node-12"}, {ID: "bbbb33", Name: "other"}}
	for text, want := range map[string]string{
		"node-1": "aaaa11", "node-12": "aaaa22", "aaaa22": "aaaa22", "o": "bbbb33", "bbbb": "bbbb33",
		"b": "", "bbb": "", "aaaa": "", "node": "", "": "", "x": "",
	} {
		if m, err := cli.FindMember(members, text); m.ID != want || (err == nil) != (want != "") {
			t.Errorf("%q: %v, %v", text, m, err)
		}
	}
}
