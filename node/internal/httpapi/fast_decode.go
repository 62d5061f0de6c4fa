package httpapi

import (
	"reflect"
	"strings"

	"github.com/keycustodian/keycustodian/internal/text/plainjson"
)

// plainFields maps the JSON names of a request type's fields to their indexes in the struct. It supports a
// fast path that decodes most request bodies in one pass, without encoding/json.
type plainFields map[string]int

// plainFieldsOf returns the fields of t that have a JSON name and the type string, []byte or [][]byte.
func plainFieldsOf(t reflect.Type) plainFields {
	fields := plainFields{}
	if t.Kind() != reflect.Struct {
		return fields
	}
	for i := range t.NumField() {
		f := t.Field(i)
		name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
		switch reflect.Zero(f.Type).Interface().(type) {
		case string, []byte, [][]byte:
			if !f.Anonymous && name != "" && name != "-" {
				fields[name] = i
			}
		}
	}
	return fields
}

// decode decodes a body like {"key":"k","inputs":["YQ=="]} into the zero struct to which q points. It accepts
// only known names, each at most once, and ASCII strings without escapes. If it returns false, the struct is
// zero again, and the caller must fall back to encoding/json, since the body may still be valid.
func (f plainFields) decode(body []byte, q any) bool {
	target := reflect.ValueOf(q).Elem()
	scanner := plainjson.Scanner(body)
	seen := 0                                          // bit set of field indexes
	ok := scanner.ScanSequence("{", "}", func() bool { // called for each member of the object
		name, isString := scanner.ScanString()
		index, known := f[string(name)]
		isDuplicate := seen&(1<<index) != 0
		seen |= 1 << index
		if !isString || !known || isDuplicate {
			return false
		}
		return scanner.Consume(":") && scanPlainValue(&scanner, target.Field(index))
	})
	if !ok || !scanner.AtEnd() {
		target.SetZero()
		return false
	}
	return true
}

// scanPlainValue reads the next JSON value into field, and reports whether it succeeded.
func scanPlainValue(s *plainjson.Scanner, field reflect.Value) (ok bool) {
	switch into := field.Addr().Interface().(type) {
	case *string:
		var text []byte
		text, ok = s.ScanString()
		*into = string(text)
	case *[]byte:
		*into, ok = s.ScanBase64()
	case *[][]byte:
		ok = s.ScanSequence("[", "]", func() bool {
			item, ok := s.ScanBase64()
			*into = append(*into, item)
			return ok
		})
	}
	return ok
}
