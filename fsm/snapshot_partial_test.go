package fsm_test

import (
	"bytes"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestASnapshotIsReadWithoutItsKeys(t *testing.T) {
	l := ready(t, 2)
	l.createKey("k")
	snapshot, whole := written(t, l.machine), l.machine.State()
	view, err := fsm.ReadSnapshotWithoutKeys(bytes.NewReader(snapshot))
	if err != nil {
		t.Fatal(err)
	}
	if _, ok := view.Key("k"); ok {
		t.Error("the key is in memory")
	}
	hasSamePosition := view.Digest() == whole.Digest() && view.Index() == whole.Index() && view.Head() == whole.Head()
	if !hasSamePosition || len(slices.Collect(view.Members())) != 2 {
		t.Error("the rest of the state differs")
	}
	snapshot[len(snapshot)/2] ^= 1
	if _, err := fsm.ReadSnapshotWithoutKeys(bytes.NewReader(snapshot)); !errors.Is(err, fsm.ErrCorruptSnapshot) {
		t.Errorf("with a damaged snapshot: %v", err)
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
