package gate

import (
	"maps"
	"reflect"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestTheGateAccountsForEveryFieldOfOpen(t *testing.T) {
	rows := maps.Clone(requestFieldChecks)
	for field := range reflect.TypeFor[fsm.CeremonyRequest]().Fields() {
		if _, ok := rows[field.Name]; !ok {
			t.Errorf("openChecks must say what restricts fsm.Open.%s in a plan", field.Name)
		}
		delete(rows, field.Name)
	}
	for name := range rows {
		t.Errorf("fsm.Open has no field %s", name)
	}
}
