package device

import (
	"reflect"
	"testing"
)

// A Device is changed only through its methods, because all calls of the token go through it. An embedded field would export its
// own fields and methods.
func TestDeviceExportsNoField(t *testing.T) {
	for field := range reflect.TypeFor[Device]().Fields() {
		if field.IsExported() || field.Anonymous {
			t.Errorf("the field %s is exported or embedded: add a method that does the job", field.Name)
		}
	}
}
