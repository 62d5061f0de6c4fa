package fsm_test

import (
	"math"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

func (l *lab) aesMaterial(maker person) fsm.Material {
	m := l.material(maker)
	m.Public, m.Check = nil, make([]byte, 16)
	return m
}

func (l *lab) createAESKey(name string) *fsm.Key {
	l.t.Helper()
	l.self(l.nodes[0], &fsm.KeyCreate{Name: name, Type: hsm.AES256, Usage: fsm.Encrypt | fsm.Decrypt, Material: l.aesMaterial(l.nodes[0])})
	key, _ := l.machine.State().Key(name)
	return key
}

func TestEncryptionsAddUpToARotation(t *testing.T) {
	l := ready(t, 1)
	a, key := l.nodes[0], l.createAESKey("k")
	ref := fsm.VersionRef{Key: key.ID, N: 1}
	rotate := func() *fsm.KeyRotateDue {
		return &fsm.KeyRotateDue{Rotate: fsm.KeyRotate{Name: "k", Material: l.aesMaterial(a)}}
	}
	heavilyUsed := func() int { return len(slices.Collect(l.machine.State().HighEncryptionCounts())) }

	l.refused(fsm.NotAllowed, l.alice, a, &fsm.KeyEncrypted{Version: ref, Count: 1})
	l.refused(fsm.NotFound, a, a, &fsm.KeyEncrypted{Version: fsm.VersionRef{Key: key.ID, N: 2}, Count: 1})
	l.refused(fsm.BadRequest, a, a, &fsm.KeyEncrypted{Version: fsm.VersionRef{Key: l.createKey("pair").ID, N: 1}, Count: 1})

	l.self(a, &fsm.KeyEncrypted{Version: ref, Count: 1<<30 - 1})
	before := heavilyUsed()
	l.self(a, &fsm.KeyEncrypted{Version: ref, Count: 1 << 30})
	if after := heavilyUsed(); before != 0 || after != 1 {
		t.Errorf("%d versions are heavily used below 2^30, and %d above", before, after)
	}
	l.refused(fsm.WrongState, a, a, rotate())
	l.self(a, &fsm.KeyEncrypted{Version: ref, Count: 1})
	l.self(a, &fsm.KeyState{Name: "k", Disable: true})
	l.refused(fsm.WrongState, a, a, rotate())
	l.self(a, &fsm.KeyState{Name: "k"})
	l.self(a, rotate())
	l.refused(fsm.WrongState, a, a, rotate())

	l.self(a, &fsm.KeyEncrypted{Version: ref, Count: math.MaxUint64})
	if got := l.machine.State().EncryptionCount(ref).Count; got != fsm.MaxEncryptions {
		t.Errorf("the count is %d after the largest report", got)
	}

	l.self(a, &fsm.KeyDelete{Name: "k", Version: 1, After: 1})
	l.now += hour
	l.self(a, &fsm.Destroy{Items: []fsm.VersionRef{ref}})
	l.refused(fsm.NotFound, a, a, &fsm.KeyEncrypted{Version: ref, Count: 1})
	if rows := l.machine.State().Count(fsm.TableEncryptions); rows != 0 {
		t.Errorf("%d counts remain after the destruction", rows)
	}
}

func TestOnlyManyEncryptionsOutdateABackup(t *testing.T) {
	l := ready(t, 1)
	ref := fsm.VersionRef{Key: l.createAESKey("k").ID, N: 1}
	for i, wantChange := range []bool{false, true, false, true} {
		before := l.machine.State().BackupDigest()
		l.now++
		l.self(l.nodes[0], &fsm.KeyEncrypted{Version: ref, Count: 1 << 29})
		if changed := l.machine.State().BackupDigest() != before; changed != wantChange {
			t.Errorf("report %d of 2^29 encryptions changes the digest: %v", i+1, changed)
		}
	}
}

// A time reset holds rotations as a recovery does, after which devices may have versions that the state does not.
func TestARotationByCountIsHeldBackLikeAScheduledOne(t *testing.T) {
	l := ready(t, 1)
	key := l.createAESKey("k")
	l.self(l.nodes[0], &fsm.KeyEncrypted{Version: fsm.VersionRef{Key: key.ID, N: 1}, Count: fsm.RotateAtEncryptions})
	l.must(l.alice, l.nodes[0], &fsm.TimeReset{})
	state := l.machine.State()
	if early, late := state.NeedsRotationByCount(key, l.now+23*hour), state.NeedsRotationByCount(key, l.now+25*hour); early || !late {
		t.Errorf("due after 23 hours: %v, and after 25: %v", early, late)
	}
}
