package applycmd

import (
	"fmt"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestTheRoleFetcherInAFile(t *testing.T) {
	const file = "clients:\n  app:\n    public: app.pub\n    role: fetcher\n"
	for rest, want := range map[string]api.Who{
		"": api.Fetcher,
		"roles:\n  fetcher: {verbs: [list], prefixes: [db/]}\n": api.User, // as in release 0.5.0
	} {
		if f, err := parse(file + rest + "version: 1\n"); err != nil || f.Clients[0].Role != want {
			t.Errorf("want a %s, got %+v, %v", want, f, err)
		}
	}
	if _, err := parse(file + "    verbs: [list]\nversion: 1\n"); !strings.Contains(fmt.Sprint(err), "a fetcher cannot have verbs") {
		t.Errorf("a fetcher with a verb: %v", err)
	}
}
