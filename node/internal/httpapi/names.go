package httpapi

import (
	"bytes"
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
)

// rejectDuplicateNames refuses a body in which an object has a name twice. encoding/json takes the last of
// them, and ignores the case of a field's name; a proxy or a log that reads the same body may
// take the first. The body has been decoded into a t, so it is well formed and no deeper than
// t.
func rejectDuplicateNames(body []byte, t reflect.Type) error {
	return checkValueNames(json.NewDecoder(bytes.NewReader(body)), t)
}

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
			name, valueType := resolveJSONName(t, token.(string)) // names of members are strings
			if seen[name] {
				return fmt.Errorf("%.40q is there twice", name)
			}
			seen[name] = true
			if err := checkValueNames(d, valueType); err != nil {
				return err
			}
		}
	default:
		return nil
	}
	_, err = d.Token()
	return err
}

// resolveJSONName returns the field of t that JSON calls name: the field's own name and its type.
func resolveJSONName(t reflect.Type, name string) (string, reflect.Type) {
	if t.Kind() != reflect.Struct {
		return name, t.Elem()
	}
	for _, field := range reflect.VisibleFields(t) {
		if tagName, _, _ := strings.Cut(field.Tag.Get("json"), ","); tagName != "" && strings.EqualFold(tagName, name) {
			return tagName, field.Type
		}
	}
	return name, reflect.TypeFor[any]() // cannot be: unknown fields are refused
}
