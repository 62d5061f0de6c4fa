package fsm_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"reflect"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// replayPartly applies commands to a part of the state before them, and compares the result
// with the whole state. lab.apply does so with each command.
func replayPartly(t testing.TB, before, whole *fsm.View, commands ...[]byte) *fsm.View {
	t.Helper()
	var snapshot bytes.Buffer
	if _, err := before.Snapshot().WriteTo(&snapshot); err != nil {
		t.Fatal(err)
	}
	tail, m := fsm.Tail{}, fsm.New()
	for _, command := range commands {
		tail.Add(command)
	}
	source := func(read func(io.Reader) error) error { return read(bytes.NewReader(snapshot.Bytes())) }
	if err := m.RestoreFor(tail, source); err != nil {
		t.Fatal(err)
	}
	for i, command := range commands {
		m.Apply(whole.Index()-2*uint64(len(commands)-1-i), command)
	}
	part := m.State()
	if part.Digest() != whole.Digest() {
		t.Fatalf("from kind %d on, a recovery gives another state: see Tail.reaches", commands[0][1])
	}
	if part.LiveKeys() != whole.LiveKeys() || !maps.Equal(maps.Collect(part.Census()), maps.Collect(whole.Census())) {
		t.Fatal("a recovery has another census")
	}
	return part
}

func TestAPartialReplayGivesTheWholeSnapshot(t *testing.T) {
	testtier.Long(t)
	l, prefix := story(t), fsm.New()
	want := written(t, l.machine)
	for i, command := range l.log {
		if i%16 == 0 || i > len(l.log)-4 {
			var got bytes.Buffer
			_, err := replayPartly(t, prefix.State(), l.machine.State(), l.log[i:]...).Snapshot().WriteTo(&got)
			if err != nil || !bytes.Equal(got.Bytes(), want) {
				t.Fatalf("from command %d on, the snapshot differs: %v", i, err)
			}
		}
		before := prefix.State()
		prefix.Apply(2*uint64(i+1), command)
		replayPartly(t, before, prefix.State(), command)
	}
}

func TestAPartialReplayLeavesKeysInTheSnapshot(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.createKey("k")
	snapshot, m := written(t, l.machine), fsm.New()
	source := func(read func(io.Reader) error) error { return read(bytes.NewReader(snapshot)) }
	if err := m.RestoreFor(fsm.Tail{}, source); err != nil {
		t.Fatal(err)
	}
	restored := m.State()
	if _, ok := restored.Key("k"); ok {
		t.Error("the key is in memory")
	}
	l.refused(fsm.Exists, a, a, l.keyCreate("k"))
	m.Apply(l.index, l.log[len(l.log)-1])
	if _, err := m.Snapshot().WriteTo(io.Discard); err == nil {
		t.Error("a command that was not in the tail has replaced the key")
	}
	snapshot = written(t, l.machine)
	if _, err := restored.Snapshot().WriteTo(io.Discard); !errors.Is(err, fsm.ErrCorruptSnapshot) {
		t.Errorf("with another snapshot: %v", err)
	}
}

func TestABackupIsReadInParts(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	for _, name := range []string{"e", "b", "d", "a", "c"} {
		l.createKey(name)
		l.self(a, l.certify(name, 1, name, "root"))
		l.self(a, l.attest(name, name))
		l.self(a, &fsm.KeySchedule{Name: name, Every: hour})
	}
	content, whole := l.backedUp(a), l.machine.State()
	file := bytes.NewReader(content)
	b, err := fsm.VerifyBackup(file)
	if err != nil {
		t.Fatal(err)
	}
	about := func(v *fsm.View, id fsm.KeyID) []any {
		schedule, _ := v.Schedule(id)
		attestations := v.Attestations(fsm.VersionRef{Key: id, N: 1})
		return []any{slices.Collect(v.Versions(id)), v.Chain(id, 1), attestations, schedule}
	}
	read := func(between func(), names ...string) (got string) {
		for part, err := range b.Parts(file, 2, names...) {
			if err != nil {
				return fmt.Sprint(got, errors.Is(err, fsm.ErrBackup))
			}
			for key := range part.Keys("", "") {
				if got += key.Name; !reflect.DeepEqual(about(part, key.ID), about(whole, key.ID)) {
					t.Errorf("%s differs", key.Name)
				}
			}
			got += " "
			between()
		}
		return got
	}
	l.createKey("cc")
	got := []string{read(func() {}), read(func() {}, "e", "a", "c", "x"), read(func() { file.Reset(l.backedUp(a)) })}
	if !slices.Equal(got, []string{"ab cd e ", "ace ", "ab true"}) {
		t.Errorf("parts: %q", got)
	}
}

// lab.apply compares the states.
func TestARecoveryReachesDeletionsAndMarks(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.self(a, &fsm.KeyDelete{Name: l.createKey("pending").Name, After: 1})
	l.self(a, &fsm.KeyMarkedState{Change: fsm.KeyState{Name: l.createKey("marked").Name, Disable: true}, Mark: "m"})
	l.self(a, l.recoverBy(fsm.RecoverStatement{Cluster: cluster, Incarnation: 2, Node: a.id, Wait: hour}, l.alice))
}

func TestALargerBackupIsNotReadMoreOften(t *testing.T) {
	l := ready(t, 1)
	for i := range 33 {
		l.createKey(fmt.Sprint("k", i))
	}
	file := bytes.NewReader(l.backedUp(l.nodes[0]))
	b, err := fsm.VerifyBackup(file)
	if err != nil {
		t.Fatal(err)
	}
	var passes, keys int
	for part, err := range b.Parts(file, 1) {
		if err != nil {
			t.Fatal(err)
		}
		passes, keys = passes+1, keys+len(slices.Collect(part.Keys("", "")))
	}
	if passes > 16 || keys != 33 {
		t.Errorf("%d keys in %d passes", keys, passes)
	}
}
