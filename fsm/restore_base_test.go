package fsm_test

import (
	"errors"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// evictAuditRecords writes so many audit records that none of the earlier ones is retained.
func (l *lab) evictAuditRecords() {
	l.t.Helper()
	l.continueFrom(fsm.WithAuditRecords(l.machine.State(), fsm.MaxAuditRecords+1))
	l.self(l.nodes[0], &fsm.KeyLabels{Name: "k"})
}

func TestBaseContainsAllOtherStates(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.createKey("k")
	old := l.machine.State()
	l.self(a, &fsm.KeyState{Name: "k", Disable: true})
	disabled := l.machine.State()
	l.report(a, "node-a-device") // writes no audit record
	reported := l.machine.State()

	for _, states := range [][]*fsm.View{{old, disabled, reported}, {reported, old, reported, disabled}} {
		if i, err := fsm.ChooseBase(states); err != nil || states[i] != reported {
			t.Errorf("chose state %d: %v", i, err)
		}
	}
	if old.Contains(disabled) || old.Contains(fsm.New().State()) {
		t.Error("a state contains a later one, or one of no cluster")
	}
	if _, err := fsm.ChooseBase(nil); !errors.Is(err, fsm.NotFound) {
		t.Errorf("without states: %v", err)
	}

	// A machine that was rolled back reaches a later position without the change.
	l.continueFrom(old)
	for range 3 {
		l.self(a, &fsm.KeyLabels{Name: "k"})
	}
	_, err := fsm.ChooseBase([]*fsm.View{old, l.machine.State(), disabled})
	diverged, ok := errors.AsType[*fsm.DivergedError](err)
	if !ok || diverged.Newest != 1 || !slices.Equal(diverged.Others, []int{2}) {
		t.Errorf("got %+v, want state 1 to diverge from state 2", diverged)
	}
}

func TestACopiedAuditChainDoesNotContainMissingVersions(t *testing.T) {
	l := ready(t, 1)
	key := l.createKey("k")
	honest := l.machine.State()
	l.createKey("other")
	version, _ := honest.Version(key.ID, 1)
	if fsm.WithoutRow(l.machine.State(), version).Contains(honest) {
		t.Error("a state without the version contains one with it")
	}
	row, _ := honest.Cluster()
	claiming := *row
	claiming.Settled = []fsm.Head{l.machine.State().Head()}
	if fsm.WithRow(honest, &claiming).Contains(l.machine.State()) {
		t.Error("a state has settled a head of its own incarnation")
	}
}

func TestContainmentAcrossRestores(t *testing.T) {
	l := ready(t, 1)
	l.createKey("k")
	older := l.machine.State()
	l.self(l.nodes[0], &fsm.KeyLabels{Name: "k"})
	base := l.machine.State()
	l.createKey("dismissed")
	dismissed := l.machine.State()
	l.continueFrom(base)
	for range 3 {
		l.self(l.nodes[0], &fsm.KeyState{Name: "k", Disable: true})
	}
	unseen := l.machine.State()

	l.continueFrom(base)
	terms := l.incarnationTerms()
	terms.Settled = []fsm.Head{dismissed.Head()}
	l.startIncarnation(terms)
	check := func(when string) {
		t.Helper()
		v := l.machine.State()
		if !v.Contains(older) || !v.Contains(base) || !v.Contains(dismissed) || v.Contains(unseen) {
			t.Errorf("%s: contains the older state: %t, the base: %t, the dismissed one: %t, the unseen one: %t",
				when, v.Contains(older), v.Contains(base), v.Contains(dismissed), v.Contains(unseen))
		}
	}
	check("after the restore")
	l.startIncarnation(l.incarnationTerms())
	check("after a second restore")
	l.unchecked = true // checking each further state would take long
	l.evictAuditRecords()
	check("after the audit records were evicted")
}

func TestSettledHeadsAreBounded(t *testing.T) {
	l := ready(t, 1)
	terms := l.incarnationTerms()
	for seq := range uint64(1000) {
		terms.Settled = append(terms.Settled, fsm.Head{Incarnation: 1, Seq: seq}, fsm.Head{Incarnation: 1 << 40, Seq: seq})
	}
	row, _ := l.startIncarnation(terms).Cluster()
	if n := len(row.Settled); n != 128 || row.Settled[n-1] != (fsm.Head{Incarnation: 1, Seq: 999}) {
		t.Errorf("%d heads, of which the last is %+v", n, row.Settled[n-1])
	}
}
