package exchange

import (
	"errors"
	"io/fs"
	"slices"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/localtest"
)

var names = Names{File: "record", Method: "test.record", Subject: "test: the record"}

func TestOnlyAChangeIsStored(t *testing.T) {
	n := localtest.New(t)
	stored := func() int {
		t.Helper()
		again := New[int, int](n, names)
		if err := again.Load(); err != nil {
			t.Fatal(err)
		}
		return again.Value()
	}
	r := New[int, int](n, names)
	r.Update(func(*int) bool { return false })
	if _, err := n.Files().Read(names.File); !errors.Is(err, fs.ErrNotExist) || stored() != 0 {
		t.Errorf("the file without a change: %v", err)
	}
	r.Update(func(v *int) bool { *v = 7; return true })
	if r.Value() != 7 || stored() != 7 {
		t.Errorf("%d in memory and %d in the file, want 7", r.Value(), stored())
	}
}

func TestADamagedFileChangesNothing(t *testing.T) {
	n := localtest.New(t)
	r := New[[]int, int](n, names)
	r.Update(func(v *[]int) bool { *v = []int{7}; return true })
	if err := n.Files().Write(names.File, []byte{0x82, 1, 0x60}); err != nil { // [1, ""]
		t.Fatal(err)
	}
	if err := r.Load(); err == nil || !slices.Equal(r.Value(), []int{7}) {
		t.Errorf("%v, %v", r.Value(), err)
	}
}

func TestClocksMayDifferALittle(t *testing.T) {
	n := localtest.New(t)
	for ahead, want := range map[time.Duration]bool{-time.Hour: false, maxClockSkew: false, time.Hour: true} {
		if got := IsInFuture(n, n.Now().Add(ahead).UnixMilli()); got != want {
			t.Errorf("%v ahead: %v", ahead, got)
		}
	}
}

func TestWhenAMembersWordCounts(t *testing.T) {
	for _, c := range []struct {
		name               string
		state              CeremonyRange
		incarnation, index uint64
		want               bool
	}{
		{"the state has all ceremonies", CeremonyRange{2, 100, true}, 2, 50, false},
		{"the state has forgotten some", CeremonyRange{2, 100, false}, 2, 50, true},
		{"before a restore", CeremonyRange{2, 100, true}, 1, 500, true},
		{"before the first incarnation", CeremonyRange{1, 100, true}, 0, 50, false},
		{"after the end of the log", CeremonyRange{2, 100, false}, 2, 101, false},
		{"in a later incarnation", CeremonyRange{2, 100, false}, 3, 1, false},
	} {
		if got := c.state.MayOmit(c.incarnation, c.index); got != c.want || got && !c.state.MayBeIncomplete() {
			t.Errorf("%s: %v", c.name, got)
		}
	}
}
