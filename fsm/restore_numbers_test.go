package fsm_test

import (
	"math"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

func inYear(year int) int64 { return time.Date(year, 1, 1, 0, 0, 0, 0, time.UTC).UnixMilli() }

func (l *lab) rotate(name string) uint64 {
	l.t.Helper()
	return l.self(l.nodes[0], &fsm.KeyRotate{Name: name, Material: l.material(l.nodes[0])}).Value.Number
}

func TestRotationsContinueAboveTheFloor(t *testing.T) {
	l := ready(t, 1)
	l.createKey("k")
	l.now = inYear(2027)
	l.startIncarnation(l.incarnationTerms())
	const floor = 365 * 24 * 60

	l.createKey("new")
	lost := l.importAt("lost", 1, true)
	lost.Adopted = true
	l.must(l.alice, l.nodes[0], lost)
	for _, want := range []struct {
		name   string
		number uint64
	}{{"k", floor + 1}, {"k", floor + 2}, {"new", 2}, {"lost", floor + 1}} {
		if got := l.rotate(want.name); got != want.number {
			t.Errorf("%s got version %d, want %d", want.name, got, want.number)
		}
	}
	l.self(l.nodes[0], &fsm.KeyDelete{Name: "k", Ranges: "1,525601"})
}

// Each restore starts from a backup that was made directly after one of the two preceding restores, and loses the
// rotations that followed that backup.
func TestNoVersionNumberIsReusedUnderAnyClock(t *testing.T) {
	const hour = 3_600_000
	now := inYear(2027)
	for name, times := range map[string][]int64{
		"correct":       {now, now + hour, now + 2*hour, now + 100*hour},
		"decades ahead": {inYear(2099), now, now + hour, now + 2*hour},
		"behind":        {inYear(2026), now, inYear(2026) + hour, now + hour},
	} {
		l := ready(t, 1)
		l.createKey("k")
		l.must(l.alice, l.nodes[0], l.importAt("ahead", 600_000_000, true))
		backup := l.machine.State()
		used := map[uint64]bool{}
		for i, at := range append([]int64{l.now}, times...) {
			l.now = at
			l.continueFrom(backup)
			if i > 0 {
				restored := l.startIncarnation(l.incarnationTerms())
				if i%2 == 1 {
					backup = restored
				}
			}
			for _, key := range []string{"k", "k", "k", "ahead"} {
				number := l.rotate(key)
				if used[number] {
					t.Errorf("%s: history %d reuses %s@%d", name, i, key, number)
				}
				used[number] = true
			}
		}
	}
}

func TestAForgedFloorLeavesNumbersForRotations(t *testing.T) {
	l := ready(t, 1)
	l.createKey("k")
	row, _ := l.machine.State().Cluster()
	forged := *row
	forged.VersionFloor = fsm.MaxKeyVersionNumber
	l.continueFrom(fsm.WithRow(l.machine.State(), &forged))
	l.startIncarnation(l.incarnationTerms())
	if got := l.rotate("k"); got != 500_000_000 {
		t.Errorf("got version %d", got)
	}
}

func TestFirstPositionExceedsTheKnownOnes(t *testing.T) {
	forged := fsm.LogPosition{Incarnation: math.MaxUint64, Index: math.MaxUint64, Term: math.MaxUint64}
	ahead := fsm.FirstPosition(inYear(2099), fsm.LogPosition{Incarnation: 1, Index: 5, Term: 2}, forged)
	want := fsm.LogPosition{Incarnation: uint64(inYear(2099) / 1000), Index: 5 + 1<<16, Term: uint64(inYear(2099))}
	if ahead != want {
		t.Errorf("got %+v, want %+v", ahead, want)
	}
	want = fsm.LogPosition{Incarnation: ahead.Incarnation + 1, Index: ahead.Index + 1<<16, Term: ahead.Term + 1}
	if got := fsm.FirstPosition(inYear(2027), ahead); got != want {
		t.Errorf("after a clock was ahead: got %+v, want %+v", got, want)
	}
}

func TestAForgedPositionLeavesNumbersForLaterRestores(t *testing.T) {
	now := inYear(2027)
	for shift := range 63 {
		distance := uint64(1) << shift
		forged := fsm.LogPosition{
			Incarnation: fsm.MaxIncarnation - distance, Index: 1<<62 - 1<<16 - distance, Term: 1<<62 - 1 - distance,
		}
		first := fsm.FirstPosition(now, forged)
		next := fsm.FirstPosition(now+60_000, first)
		if next.Incarnation <= first.Incarnation || next.Index <= first.Index || next.Term <= first.Term {
			t.Errorf("%+v cannot follow %+v", next, first)
		}
	}
}
