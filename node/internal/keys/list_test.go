package keys

import (
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestAListVisitsEachKeyOnceAndOnlyWithTheRight(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		verbs                fsm.Verbs
		granted, asked, want string
	}{
		{fsm.List, "a/ a/b a/c b/ b/c", "", "a/ b/"},
		{fsm.List, "a/b a/bc a/c b/", "a/", "a/b a/c"},
		{fsm.List, "a/ a/b/c", "a/b", "a/b"},
		{fsm.Sign, "a/", "", ""},
	} {
		client := &fsm.Client{Role: fsm.RoleUser, Verbs: c.verbs, Prefixes: strings.Fields(c.granted)}
		if got := clientVisiblePrefixes(fsm.New().State(), client, c.asked); !slices.Equal(got, strings.Fields(c.want)) {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}
