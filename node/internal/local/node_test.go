package local

import (
	"reflect"
	"testing"
)

// A Node is changed only through its methods, because every part shares it. An embedded field would export its
// own fields and methods.
func TestNodeExportsNoField(t *testing.T) {
	for field := range reflect.TypeFor[Node]().Fields() {
		if field.IsExported() || field.Anonymous {
			t.Errorf("the field %s is exported or embedded: add a method that does the job", field.Name)
		}
	}
}
