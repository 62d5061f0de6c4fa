package fsm

import (
	"os"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"testing"
)

func TestEveryCeremonyKindHasItsRow(t *testing.T) {
	source, err := os.ReadFile("ceremony_kind.go")
	if err != nil {
		t.Fatal(err)
	}
	constants := regexp.MustCompile(`(\w+) +CeremonyKind = (\d+)`).FindAllStringSubmatch(string(source), -1)
	if len(constants) != len(CeremonyKinds()) {
		t.Errorf("%d constants and %d rows", len(constants), len(CeremonyKinds()))
	}
	names := map[string]bool{"": true}
	for _, constant := range constants {
		number, _ := strconv.Atoi(constant[2])
		row := CeremonyKind(number).spec()
		switch {
		case row == unknownCeremonyKind:
			t.Errorf("%s has no row", constant[1])
		case names[row.name] || row.minVersion < 1 || row.minVersion > CommandVersion:
			t.Errorf("%s needs a name of its own, and a version that this build reads", constant[1])
		case row.prepare == nil || (row.enact == nil) == (row.checkSuccess == nil):
			t.Errorf("%s needs open, and either enact or succeeded", constant[1])
		}
		names[row.name] = true
	}
}

// A field without a row would be accepted in every kind of ceremony, and at every command version.
func TestEveryFieldOfOpenHasItsRow(t *testing.T) {
	checkedElsewhere := []string{
		"Format", "Cluster", "Incarnation", "Ceremony", "Kind", "Purpose", "Reason", "Opener", "Expires", "Govern",
		"Source", "Recipients", "Files", "Rule", "Retire", "NotLost", "Step",
	}
	for i, field := range reflect.VisibleFields(reflect.TypeFor[CeremonyRequest]()) {
		if slices.Contains(checkedElsewhere, field.Name) {
			continue
		}
		var o CeremonyRequest
		switch value := reflect.ValueOf(&o).Elem().Field(i); value.Kind() {
		case reflect.Pointer:
			value.Set(reflect.New(field.Type.Elem()))
		case reflect.Slice:
			value.Set(reflect.MakeSlice(field.Type, 1, 1))
		case reflect.Int:
			value.SetInt(1)
		case reflect.Bool:
			value.SetBool(true)
		}
		if o.validateFields(&ceremonyKindSpec{}) == nil {
			t.Errorf("a kind that does not list %s may have it", field.Name)
		}
	}
}
