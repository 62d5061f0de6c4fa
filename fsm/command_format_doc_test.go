package fsm_test

import (
	"fmt"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// fsm/FORMAT.md must have one line for each encoded type, with the field numbers,
// names and wire types of the code. A "?" marks a field that is left out when it is
// zero, empty or absent.
func TestFormatIsWrittenDown(t *testing.T) {
	text, err := os.ReadFile("FORMAT.md")
	if err != nil {
		t.Fatal(err)
	}
	seen := map[reflect.Type]bool{}
	var order []reflect.Type
	collect := func(v any) { order = appendTypes(order, reflect.TypeOf(v), seen) }
	collect(fsm.Message{})
	for kind := range 256 {
		if body := fsm.NewBody(fsm.Kind(kind)); body != nil {
			collect(body)
		}
	}
	for _, v := range append(rows[:len(rows)-2:len(rows)-2], fsm.SnapshotHeader{}, fsm.RequestRow{}) {
		collect(v)
	}
	for _, v := range statements {
		collect(v)
	}
	for _, typ := range order {
		if line := describe(typ); !strings.Contains(string(text), line+"\n") {
			t.Errorf("not in fsm/FORMAT.md:\n%s", line)
		}
	}
}

func TestTheManualListsEveryCeremonyKind(t *testing.T) {
	text, err := os.ReadFile("../docs/design/design.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, kind := range fsm.CeremonyKinds() {
		if !strings.Contains(string(text), "\n| "+kind.String()+" | ") {
			t.Errorf("docs/design/design.md has no row for the ceremony %s", kind)
		}
	}
}

func appendTypes(order []reflect.Type, typ reflect.Type, seen map[reflect.Type]bool) []reflect.Type {
	switch typ.Kind() {
	case reflect.Pointer, reflect.Slice:
		return appendTypes(order, typ.Elem(), seen)
	case reflect.Struct:
		if seen[typ] {
			return order
		}
		seen[typ] = true
		order = append(order, typ)
		for _, field := range encodedFields(typ) {
			order = appendTypes(order, field.Type, seen)
		}
	}
	return order
}

// encodedFields returns the fields of a struct in the order of their CBOR numbers. Those of an embedded struct are
// promoted, unless it has a number of its own.
func encodedFields(typ reflect.Type) (fields []reflect.StructField) {
	for field := range typ.Fields() {
		if field.Anonymous && field.Tag.Get("cbor") == "" {
			fields = append(fields, encodedFields(field.Type)...)
		} else {
			fields = append(fields, field)
		}
	}
	number := func(field reflect.StructField) (n int) {
		fmt.Sscan(strings.Split(field.Tag.Get("cbor"), ",")[0], &n)
		return n
	}
	slices.SortStableFunc(fields, func(a, b reflect.StructField) int { return number(a) - number(b) })
	return fields
}

func typeName(typ reflect.Type) string { return strings.ToUpper(typ.Name()[:1]) + typ.Name()[1:] }

func describe(typ reflect.Type) string {
	head := "- **" + typeName(typ) + "**"
	if body, ok := reflect.New(typ).Interface().(fsm.Body); ok {
		head = fmt.Sprintf("- **%s** (kind %d)", typeName(typ), body.Kind())
	}
	var fields []string
	for _, field := range encodedFields(typ) {
		tag := field.Tag.Get("cbor")
		number, _, _ := strings.Cut(tag, ",")
		optional := ""
		if strings.Contains(tag, "omit") {
			optional = "?"
		}
		fields = append(fields, fmt.Sprintf("%s %s %s%s", number, field.Name, wireType(field.Type), optional))
	}
	return head + ": " + strings.Join(fields, ", ")
}

func wireType(typ reflect.Type) string {
	switch typ.Kind() {
	case reflect.Bool:
		return "bool"
	case reflect.Int, reflect.Int64:
		return "int"
	case reflect.Uint8, reflect.Uint16, reflect.Uint32, reflect.Uint64:
		return "uint"
	case reflect.String:
		return "text"
	case reflect.Array:
		return fmt.Sprintf("bytes(%d)", typ.Len())
	case reflect.Map:
		return "{" + wireType(typ.Key()) + ": " + wireType(typ.Elem()) + "}"
	case reflect.Pointer:
		return wireType(typ.Elem())
	case reflect.Slice:
		if typ.Name() == "RawMessage" {
			return "map"
		}
		if typ.Elem().Kind() == reflect.Uint8 {
			return "bytes"
		}
		return "[" + wireType(typ.Elem()) + "]"
	}
	return typeName(typ)
}
