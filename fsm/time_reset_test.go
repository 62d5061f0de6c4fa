package fsm_test

import (
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

const tenYearsMillis = int64(3650 * 24 * time.Hour / time.Millisecond)

func TestATimeResetCorrectsWhatWasStampedAhead(t *testing.T) {
	const hour = 3600_000
	l := ready(t, 1)
	a, before, during := l.nodes[0], addUser("before"), addUser("during")
	before.ValidFor, during.ValidFor = hour, hour
	l.must(l.alice, a, before)
	beforeEnds := l.now + hour
	l.refused(fsm.WrongState, a, a, &fsm.TimeReset{})

	l.now += tenYearsMillis
	l.must(l.alice, a, during)
	duringEnds := l.now + hour
	token := newPerson("token").fingerprint()
	l.must(l.alice, a, &fsm.TokenCreate{Fingerprint: token, Name: "b", Expires: l.now + hour})
	provision := l.open(fsm.CeremonyProvision, a)
	l.addRecipients(provision, a)
	l.self(a, l.openCommand(provision, a))

	l.now -= tenYearsMillis
	l.refused(fsm.NotAllowed, newPerson("during"), a, &fsm.TimeReset{})
	wrongTime := l.machine.State().Time()
	l.self(a, &fsm.TimeReset{})
	view := l.machine.State()
	if view.Time() != l.now {
		t.Errorf("the log time is %d ms ahead", view.Time()-l.now)
	}
	for name, want := range map[string]int64{"before": beforeEnds, "during": duringEnds - (wrongTime - l.now)} {
		if client, _ := view.Client(newPerson(name).fingerprint()); client.Ends != want {
			t.Errorf("client %s expires %d ms too late", name, client.Ends-want)
		}
	}
	if _, ok := view.Token(token); ok {
		t.Error("the join token would last ten years")
	}
	if row, _ := view.Ceremony(provision.Ceremony); row.Outcome != fsm.OutcomeVoid {
		t.Errorf("the ceremony that would last ten years is %v", row.Outcome)
	}
}

func TestADestroyCoversOnlyTheDeadlinesThatItsProposerSaw(t *testing.T) {
	l := ready(t, 1)
	a, key := l.nodes[0], l.createKey("k")
	l.must(l.alice, a, &fsm.KeyDelete{Name: "k", After: 1000})
	destroy := &fsm.Destroy{Items: []fsm.VersionRef{{Key: key.ID, N: 1}}, Deadline: l.now + 1000}
	l.must(l.alice, a, &fsm.KeyUndelete{Name: "k"})
	l.must(l.alice, a, &fsm.KeyDelete{Name: "k", After: 1000})
	l.refused(fsm.WrongState, a, a, destroy)
	destroy.Deadline += 2
	l.self(a, destroy)
}

func TestATimeResetRevivesNoClientThatHasUsedUpItsValidity(t *testing.T) {
	const hour = 3600_000
	l := ready(t, 1)
	a, guest := l.nodes[0], addUser("guest")
	l.now += tenYearsMillis
	guest.ValidFor = hour
	l.must(l.alice, a, guest)
	wrongTime := l.now + 2*hour
	l.now = wrongTime - tenYearsMillis
	l.must(l.alice, a, &fsm.TimeReset{Previous: wrongTime})
	if client, _ := l.machine.State().Client(guest.Fingerprint); !client.Expired(l.now) {
		t.Errorf("the client is valid for another %d ms", client.Ends-l.now)
	}
}
