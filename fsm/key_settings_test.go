package fsm_test

import (
	"reflect"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// An option that the first command version does not have must not reach the log of a cluster whose members may be
// unable to decode it.
func TestNewOptionsRequireACommandVersion(t *testing.T) {
	for field := range reflect.TypeFor[fsm.KeyOptions]().Fields() {
		var options fsm.KeyOptions
		fill(reflect.ValueOf(&options).Elem().FieldByIndex(field.Index), "x", new(byte))
		if isNew := field.Name != "Copies"; isNew != (options.MinVersion() > 1) {
			t.Errorf("%s requires command version %d", field.Name, options.MinVersion())
		}
		if options.Edited(options.EditTo(fsm.KeyOptions{})) != (fsm.KeyOptions{}) {
			t.Errorf("an edit does not reset %s", field.Name)
		}
	}
}

// KeySettings repeats four fields of the row and of KeyCreate.
func TestANewKeyHasAllItsSettings(t *testing.T) {
	var settings fsm.KeySettings
	fill(reflect.ValueOf(&settings).Elem(), "", new(byte))
	create := fsm.NewKeyCreate("k", "aes-256", settings)
	if got := create.NewKey(fsm.RequestID{1}).Settings(); !reflect.DeepEqual(got, settings) {
		t.Errorf("got %+v, want %+v", got, settings)
	}
}
