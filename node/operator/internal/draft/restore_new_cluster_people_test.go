package draft

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestOperatorDifferences(t *testing.T) {
	set := func(approvals int, people string) fsm.OperatorSet {
		s := fsm.OperatorSet{Approvals: approvals}
		for person := range strings.FieldsSeq(people) {
			name, key, _ := strings.Cut(person, "=")
			s.Operators = append(s.Operators, fsm.Operator{Name: name, Public: []byte(key)})
		}
		return s
	}
	old := set(2, "alice=A bob=B")
	for want, next := range map[string]fsm.OperatorSet{
		"":                        set(2, "bob=B alice=A"),
		"bob has a different key": set(2, "alice=A bob=X"),
		"eve has the key of bob; bob is left out":             set(2, "alice=A eve=B"),
		"1 of 2 must approve instead of 2 of 2":               set(1, "alice=A bob=B"),
		"eve is added; 2 of 3 must approve instead of 2 of 2": set(2, "alice=A bob=B eve=E"),
	} {
		if got := strings.Join(operatorDifferences(old, next), "; "); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
