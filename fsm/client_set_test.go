package fsm_test

import (
	"fmt"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestClientSetChangesRightsAndKeepsLimits(t *testing.T) {
	l := ready(t, 1)
	a, app := l.nodes[0], newPerson("app")
	id := app.fingerprint()
	l.must(l.alice, a, &fsm.ClientAdd{Name: "app", Fingerprint: id, Role: fsm.RoleUser, Prefixes: []string{"db/"}, Verbs: fsm.Sign | fsm.List})
	l.must(l.alice, a, &fsm.ClientLimit{Fingerprint: id, Limit: fsm.UseLimit{Keys: "db/*", Count: 1, Seconds: 1}})
	for _, step := range []struct {
		set   fsm.ClientSet
		gives bool
		want  string
	}{
		{fsm.ClientSet{RemoveVerbs: fsm.List | fsm.MAC}, false, `sign ["db/"] alice`},
		{fsm.ClientSet{AddVerbs: fsm.Sign, AddPrefixes: []string{"db/a", "db/"}}, false, `sign ["db/" "db/a"] alice`},
		{fsm.ClientSet{RemovePrefixes: []string{"db/"}}, false, `sign ["db/a"] alice`},
		{fsm.ClientSet{Prefixes: []string{"db/"}}, true, `sign ["db/"] bob`},
		{fsm.ClientSet{Verbs: fsm.MAC}, true, `mac ["db/"] bob`},
		{fsm.ClientSet{AddPrefixes: []string{""}}, true, `mac ["" "db/"] bob`},
		{fsm.ClientSet{Prefixes: []string{"z", "a"}}, false, `mac ["a" "z"] bob`},
	} {
		step.set.Fingerprint = id
		gives := step.set.WidensAccess(l.machine.State())
		l.must(l.bob, a, &step.set)
		c, _ := l.machine.State().Client(id)
		if got := fmt.Sprintf("%s %q %s", c.Verbs, c.Prefixes, c.Acts.Granted.By.Name); got != step.want || gives != step.gives || len(c.Limits) != 1 {
			t.Fatalf("%+v: %s with %d limits, gives: %v", step, got, len(c.Limits), gives)
		}
	}
	l.refused(fsm.NotAllowed, app, a, &fsm.ClientSet{Fingerprint: id, AddVerbs: fsm.Sign})
	l.refused(fsm.NotFound, l.bob, a, &fsm.ClientSet{AddVerbs: fsm.Sign})
	l.refused(fsm.NotFound, l.bob, a, &fsm.ClientSet{Fingerprint: id, RemovePrefixes: []string{"a/"}})
	for _, bad := range []fsm.ClientSet{{RemoveVerbs: fsm.MAC}, {RemovePrefixes: []string{"a", "z"}}, {AddPrefixes: []string{"*"}}, {AddVerbs: 1 << 30}} {
		bad.Fingerprint = id
		l.refused(fsm.BadRequest, l.bob, a, &bad)
	}
}
