package httpapi

import (
	"reflect"
	"strings"

	"github.com/keycustodian/keycustodian/node/internal/plainjson"
)

// plainFields are the fields of a request type by their names in JSON. They serve to decode most
// bodies in one pass, without encoding/json.
type plainFields map[string]int

// plainFieldsOf returns the fields of a type that are strings, bytes, or lists of bytes.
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

// decode fills the struct to which q points from a body like {"key":"k","inputs":["YQ=="]}. It
// returns false for every body that has anything else than known names, each once, and ASCII
// strings without escapes. Such a body may still be correct, and q is then unchanged.
func (f plainFields) decode(body []byte, q any) bool {
	into := reflect.ValueOf(q).Elem()
	s, seen := plainjson.Scanner(body), 0
	ok := s.ScanSequence("{", "}", func() bool {
		name, isText := s.ScanString()
		field, known := f[string(name)]
		isNew := seen&(1<<field) == 0
		seen |= 1 << field
		return isText && known && isNew && s.Consume(":") && scanPlainValue(&s, into.Field(field))
	})
	if ok = ok && s.AtEnd(); !ok {
		into.SetZero()
	}
	return ok
}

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
