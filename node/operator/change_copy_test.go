package operator_test

import (
	"bytes"
	"encoding/json"
	"reflect"
	"testing"

	"github.com/keycustodian/keycustodian/node/operator"
)

// The compiler compares the other published structs with their copies, since those are converted.
func TestAChangeReachesItsPlanWithEveryField(t *testing.T) {
	for _, change := range []operator.Change{
		&operator.PolicyChange{}, &operator.ClientChange{}, &operator.KeyChange{}, &operator.RuleChange{},
	} {
		fields := reflect.ValueOf(change).Elem()
		fillValue(fields)
		fields.FieldByName("Round").SetZero()
		want, err := json.Marshal(change)
		must(t, err)
		if got, _ := json.Marshal(operator.TermsOf(change)); !bytes.Equal(got, want) {
			t.Errorf("%T:\n%s, want\n%s", change, got, want)
		}
	}
}
