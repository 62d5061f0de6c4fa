package fsm_test

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestKeysAreFoundByALabel(t *testing.T) {
	l := ready(t, 1)
	a, red := l.nodes[0], fsm.Label{Key: "colour", Value: "a=red"}
	for name, label := range map[string]fsm.Label{"a/1": red, "a/2": red, "a/3": {Key: "colour=a", Value: "red"}, "a/4": red, "b/1": red} {
		l.createKey(name)
		l.self(a, &fsm.KeyLabels{Name: name, Labels: []fsm.Label{label}})
	}
	l.self(a, &fsm.KeyLabels{Name: "a/4"})
	for _, c := range []struct {
		prefix, after string
		want          []string
	}{{"", "", []string{"a/1", "a/2", "b/1"}}, {"a/", "", []string{"a/1", "a/2"}}, {"a/", "a/1", []string{"a/2"}}, {"c", "", nil}} {
		var got []string
		for key := range l.machine.State().KeysWith(red, c.prefix, c.after) {
			got = append(got, key.Name)
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%+v: %v", c, got)
		}
	}
}

func TestPendingVersionsComeByTheirTime(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	var want []fsm.KeyID
	for i, name := range []string{"late", "soon", "kept", "between"} {
		want = append(want, l.createKey(name).ID)
		l.self(a, &fsm.KeyDelete{Name: name, After: []int64{1 << 20, 1000, 1000, 1 << 16}[i]})
	}
	l.self(a, &fsm.KeyUndelete{Name: "kept"})
	var got []fsm.KeyID
	for v := range l.machine.State().PendingVersions() {
		got = append(got, v.Key)
	}
	if !slices.Equal(got, []fsm.KeyID{want[1], want[3], want[0]}) {
		t.Errorf("%v of %v", got, want)
	}
}
