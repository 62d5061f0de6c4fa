package httpapi

import (
	"bytes"
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
)

// rejectDuplicateNames returns an error if a JSON object in body contains a name twice. encoding/json uses
// the last value and matches field names case-insensitively, whereas a proxy or a log that reads the same
// body may use the first.
//
// The caller must already have decoded body into q, which ensures that body is well formed and nested no
// deeper than q's type.
func rejectDuplicateNames(body []byte, q any) error {
	// The Go client sends exactly what json.Marshal produces, which never repeats a name. For a batch,
	// encoding q again is far cheaper than reading every token of body.
	canonical, err := json.Marshal(q)
	defer clear(canonical) // it may contain plaintexts
	if err == nil && bytes.Equal(canonical, body) {
		return nil
	}
	return checkValueNames(json.NewDecoder(bytes.NewReader(body)), reflect.TypeOf(q))
}

// checkValueNames reads one JSON value of type t from d, and checks it recursively for duplicate names.
func checkValueNames(d *json.Decoder, t reflect.Type) error {
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	token, err := d.Token()
	if err != nil {
		return err
	}
	switch token {
	case json.Delim('['):
		for d.More() {
			if err := checkValueNames(d, t.Elem()); err != nil {
				return err
			}
		}
	case json.Delim('{'):
		seen := map[string]bool{}
		for d.More() {
			token, err := d.Token()
			if err != nil {
				return err
			}
			name, valueType := resolveJSONName(t, token.(string)) // an object's keys are always strings
			if seen[name] {
				return fmt.Errorf("duplicate field %.40q", name)
			}
			seen[name] = true
			if err := checkValueNames(d, valueType); err != nil {
				return err
			}
		}
	default:
		return nil
	}
	_, err = d.Token() // consume the closing bracket
	return err
}

// resolveJSONName returns the canonical spelling of an object key and the type of its value. t is the struct
// or map into which the object is decoded.
func resolveJSONName(t reflect.Type, name string) (string, reflect.Type) {
	if t.Kind() != reflect.Struct {
		return name, t.Elem()
	}
	for _, field := range reflect.VisibleFields(t) {
		if tagName, _, _ := strings.Cut(field.Tag.Get("json"), ","); tagName != "" && strings.EqualFold(tagName, name) {
			return tagName, field.Type
		}
	}
	return name, reflect.TypeFor[any]() // unreachable, because decoding rejects unknown fields
}
