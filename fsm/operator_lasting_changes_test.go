package fsm_test

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// The story uses every kind, so a new kind or action fails here until its row says what it leaves behind.
func TestEveryChangeByAnOperatorHasItsEffect(t *testing.T) {
	notListed := []string{
		"ceremony approve", "ceremony deny", "ceremony close", // all ceremonies end with the removal
		"certificate revoke", "certificate hold", "crl issue", // every CRL shows them
		"key mac",         // a use changes nothing
		"token remove",    // a token lasts only for a short time
		"time reset",      // it only follows the clocks
		"key reserve",     // it only skips numbers
		"dual control on", // it comes with a "policy change"
	}
	l := story(t)
	kinds := map[uint64]fsm.Kind{}
	for i, command := range l.log {
		kinds[uint64(2*i+2)] = fsm.Kind(command[1])
	}
	checked := 0
	for r := range l.machine.State().Audit(0) {
		if role := subject.Value(r.Detail, "actor_role"); role == "" || role == fsm.AuthorRoleMember || slices.Contains(notListed, r.Action) {
			continue
		}
		if checked++; !fsm.HasEffect(kinds[r.Index], r.Action) {
			t.Errorf("%T records %q, and its row in the table of kinds has no effect with that action", fsm.NewBody(kinds[r.Index]), r.Action)
		}
	}
	if checked == 0 {
		t.Error("the story has no change by an operator")
	}
}

func (l *lab) wantLeft(want ...string) {
	l.t.Helper()
	var got []string
	view := l.machine.State()
	for left := range fsm.LastingChanges(view, view.ByFormerOperator) {
		got = append(got, left.Effect+" "+left.Target+" by "+left.By.Name)
	}
	if slices.Reverse(got); !slices.Equal(got, want) {
		l.t.Errorf("left: %q, want %q", got, want)
	}
}

func TestWhatAFormerOperatorSetInMotion(t *testing.T) {
	l := ready(t, 1)
	a, carol, tool := l.nodes[0], newPerson("carol"), newPerson("tool")
	l.createKey("k")
	l.createKey("other")
	l.govern(1, l.alice, l.bob, carol)
	l.must(carol, a, &fsm.KeySchedule{Name: "k", Every: hour})
	l.must(carol, a, l.certify("k", 1, "leaf"))
	l.must(carol, a, &fsm.KeyState{Name: "k", Disable: true})
	l.must(carol, a, l.keyImport("known", 1))
	l.must(carol, a, &fsm.ClientAdd{Name: "tool", Fingerprint: tool.fingerprint(), Role: fsm.RoleUser, Prefixes: []string{""}, Verbs: fsm.Manage})
	l.must(tool, a, &fsm.KeyDelete{Name: "other"})
	l.must(l.alice, a, &fsm.ClientRemove{Fingerprint: tool.fingerprint()})
	scheduled := l.keyCreate("alices")
	scheduled.RotateEvery = hour
	l.must(l.alice, a, scheduled)
	l.wantLeft()
	l.govern(1, l.alice, l.bob)
	l.wantLeft("schedule k by carol", "certificate k@1 by carol", "disabled key k by carol", "import known@1 by carol", "deleted key other by tool")

	for _, undo := range []fsm.Body{
		&fsm.KeySchedule{Name: "k"}, l.certify("k", 1), &fsm.KeyState{Name: "k", Version: 1}, &fsm.KeyDelete{Name: "known"}, &fsm.KeyUndelete{Name: "other"},
	} {
		l.must(l.alice, a, undo)
	}
	l.wantLeft()
}

func TestManyChangesHideNoSchedule(t *testing.T) {
	testtier.Long(t)
	l := ready(t, 1)
	l.createKey("k")
	l.must(l.bob, l.nodes[0], &fsm.KeySchedule{Name: "k", Every: hour})
	for range fsm.MaxAuditRecords {
		l.must(l.bob, l.nodes[0], &fsm.KeyLabels{Name: "k"})
	}
	l.govern(1, l.alice)
	l.wantLeft("schedule k by ", "labels k by bob")
}
