package fsm_test

import (
	"bytes"
	"errors"
	"io"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestARestoreLeavesKeysInTheFile(t *testing.T) {
	l := story(t)
	a := l.nodes[0]
	for _, name := range []string{"plain", "pending", "marked"} {
		l.createKey(name)
	}
	l.must(l.alice, a, &fsm.KeyDelete{Name: "pending"})
	l.must(l.alice, a, &fsm.KeyMarkedState{Change: fsm.KeyState{Name: "marked", Disable: true}, Mark: "m"})
	file := l.backedUp(a)
	partial, err := fsm.ReadBackupPartial(bytes.NewReader(file))
	if err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]bool{"plain": false, "pending": true, "marked": true} {
		if _, has := partial.Machine.State().Key(name); has != want {
			t.Errorf("%s is in memory: %v", name, has)
		}
	}

	row, _ := l.machine.State().Cluster()
	restore := l.recoverBy(fsm.RecoverStatement{
		Cluster: cluster, Incarnation: row.Incarnation + 1, Node: a.id, Wait: time.Hour.Milliseconds(), Restore: &fsm.RestoreTerms{Epoch: 9},
	}, l.alice, l.bob)
	command, err := fsm.Encode(l.as(a, a, restore))
	if err != nil {
		t.Fatal(err)
	}
	var snapshots [2]bytes.Buffer
	for i, machine := range []*fsm.Machine{l.machine, partial.Machine} {
		if result := machine.Apply(1<<20, command); result.Err != nil {
			t.Fatal(result.Err)
		}
		if _, err := machine.Snapshot().WriteTo(&snapshots[i]); err != nil {
			t.Fatal(err)
		}
	}
	if !bytes.Equal(snapshots[0].Bytes(), snapshots[1].Bytes()) {
		t.Error("the snapshot differs from that of the whole state")
	}

	file[bytes.Index(file, []byte("plain"))] ^= 1
	if _, err := partial.Machine.Snapshot().WriteTo(io.Discard); !errors.Is(err, fsm.ErrBackup) {
		t.Errorf("after the file has changed: %v", err)
	}
}
