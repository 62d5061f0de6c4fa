package fsm_test

import (
	"errors"
	"fmt"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// importAt returns the import of a version under a number. first says that it makes the key.
func (l *lab) importAt(name string, n uint64, first bool) *fsm.KeyImportAt {
	b := l.importOf(name, newPerson(fmt.Sprint(name, n)))
	if b.Version = n; !first {
		b.Usage = 0
	}
	return &fsm.KeyImportAt{Import: *b}
}

func TestVersionsKeepTheirNumbers(t *testing.T) {
	l := ready(t, 2)
	a := l.nodes[0]
	first := l.importAt("k", 4, true)
	first.Reserved = 6
	l.must(l.alice, a, first)
	l.must(l.alice, a, l.importAt("k", 2, false))
	if key, _ := l.machine.State().Key("k"); key.Newest != 4 || key.Next() != 7 {
		t.Errorf("after the imports: %+v", key)
	}
	l.must(l.alice, a, &fsm.KeyReserve{Name: "k", Through: 8})
	l.must(l.alice, a, &fsm.KeyReserve{Name: "k", Through: 3})
	l.must(l.alice, a, &fsm.KeyRotate{Name: "k", Material: l.material(a)})
	if key, _ := l.machine.State().Key("k"); key.Newest != 9 {
		t.Errorf("after the rotation: %+v", key)
	}
	l.must(l.alice, a, l.keyCreate("own"))
	l.must(l.alice, a, &fsm.KeyReserve{Name: "own", Through: 2})
	l.must(l.alice, a, &fsm.KeyRotate{Name: "own", Material: l.material(a)})
	for _, c := range []struct {
		name string
		n    uint64
		want error
	}{
		{"k", 2, fsm.Exists}, {"k", 0, fsm.BadRequest}, {"k", fsm.MaxKeyVersionNumber + 1, fsm.BadRequest},
		{"k", 10, fsm.WrongState}, {"own", 2, fsm.WrongState}, {"k", 3, nil},
	} {
		if err := l.machine.State().FreeNumber(l.importAt(c.name, c.n, false)); !errors.Is(err, c.want) {
			t.Errorf("%s@%d: %v, want %v", c.name, c.n, err, c.want)
		}
	}
}
