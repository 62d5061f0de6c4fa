package fsm_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func (l *lab) weakness(key *fsm.Key, n uint64) string {
	l.t.Helper()
	version, ok := l.machine.State().Version(key.ID, n)
	if !ok {
		l.t.Fatalf("no version %d of %s", n, key.Name)
	}
	return version.Weak
}

func weak(node person, reason string, refs ...fsm.VersionRef) *fsm.KeyWeak {
	return &fsm.KeyWeak{Node: node.id, Serial: node.name + "-device", Items: refs, Reason: reason}
}

// The node that has the device which made a key marks it, and the mark outlives the device.
func TestWeakKeysAreMarked(t *testing.T) {
	l := ready(t, 2)
	a, b := l.nodes[0], l.nodes[1]
	key := l.createKey("k")
	ref := fsm.VersionRef{Key: key.ID, N: 1}
	l.refused(fsm.NotAllowed, b, b, weak(b, "another device's", ref))
	l.refused(fsm.NotAllowed, l.alice, a, weak(a, "an operator's word", ref))
	l.refused(fsm.BadRequest, a, a, weak(a, "", ref))
	l.refused(fsm.BadRequest, a, a, weak(a, "x\n", ref))
	l.refused(fsm.BadRequest, a, a, weak(a, "x"))
	l.refused(fsm.NotFound, a, a, weak(a, "x", fsm.VersionRef{Key: key.ID, N: 2}))
	l.self(a, weak(a, "first reason", ref))
	l.self(a, weak(a, "second reason", ref))
	l.report(a, "another device")
	l.refused(fsm.Conflict, a, a, weak(a, "x", ref))
	if got := l.weakness(key, 1); got != "first reason" {
		t.Errorf("version 1 is weak for %q", got)
	}
	l.report(a, a.name+"-device")
	l.self(a, &fsm.KeyRotate{Name: "k", Material: l.material(a)})
	if got := l.weakness(key, 2); got != "" {
		t.Errorf("version 2 is weak for %q", got)
	}
}

// A key that was made elsewhere is not the device's, and a destroyed one needs no warning.
func TestOnlyKeysOfTheDeviceAreWeak(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.must(l.alice, a, l.keyImport("imported", 1))
	imported, _ := l.machine.State().Key("imported")
	gone := l.createKey("gone")
	l.self(a, &fsm.KeyDelete{Name: "gone", After: 1})
	l.now++
	ref := fsm.VersionRef{Key: gone.ID, N: 1}
	l.self(a, &fsm.Destroy{Items: []fsm.VersionRef{ref}})
	l.self(a, weak(a, "x", ref, fsm.VersionRef{Key: imported.ID, N: 1}))
	if l.weakness(gone, 1) != "" || l.weakness(imported, 1) != "" {
		t.Error("marked")
	}
}

// While not every member can read a mark, it is not a command.
func TestNoMarkBeforeItsCommandVersion(t *testing.T) {
	l := newLab(t)
	a := l.initFirst(fsm.Policy{})
	l.createDKEK(1)
	key := l.createKey("k")
	for version := uint64(2); version <= 4; version++ {
		before := l.machine.Digest()
		if r := l.apply(l.as(a, a, weak(a, "x", fsm.VersionRef{Key: key.ID, N: 1}))); r.Err == nil ||
			r.Err.Code != fsm.UnknownKind || l.machine.Digest() != before {
			t.Errorf("at version %d: %+v", version-1, r)
		}
		l.self(a, &fsm.VersionRaise{Version: version})
	}
	l.self(a, weak(a, "x", fsm.VersionRef{Key: key.ID, N: 1}))
}
