package fsm_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestAnImportDoesNotReadTheImportedVersions(t *testing.T) {
	const imports, leaf = 200, 33
	l := ready(t, 1)
	a := l.nodes[0]
	for i := range imports {
		if i == imports/2 { // among versions that earlier searches have passed over
			l.createKey("made")
		}
		l.must(l.alice, a, l.importOf(fmt.Sprint("k", i), newPerson(fmt.Sprint(i))))
		if count := fsm.VersionsToSearch(l.machine.State()); count > 2*leaf {
			t.Fatalf("the import after number %d reads %d versions", i, count)
		}
	}
	view := l.machine.State()
	if made := slices.Collect(view.GeneratedVersions()); len(made) != 1 {
		t.Errorf("%d generated versions", len(made))
	}
	for v := range view.AllVersions(fsm.VersionRef{}) {
		if known, ok := view.KnownKey(v.Material.Public); !ok || known.Ref() != v.Ref() {
			t.Errorf("%v is not known", v.Ref())
		}
		fingerprint := v.Material.Fingerprint()
		if found := slices.Collect(view.ImportedWith(fingerprint[:])); v.Imported != nil && len(found) != 1 {
			t.Errorf("%d versions for the fingerprint of %v", len(found), v.Ref())
		}
	}
}
