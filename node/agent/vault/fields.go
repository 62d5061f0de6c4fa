package vault

import (
	"fmt"
	"maps"
	"net/http"
	"reflect"
	"slices"
	"time"
)

// fieldTable has the fields of one operation, by name. An operation gets only what its table has
// decoded. A field that the table lacks is named in a warning.
type fieldTable map[string]field

// field says what becomes of a field: the operation reads it, or it is accepted only with
// values that change nothing.
type field struct {
	decoder      valueDecoder
	defaultValue any // the value where the field is missing; nil is the zero of its kind
	place        place
	// If why is set, every value but zero and those in harmless is refused for that reason.
	refusalReason string
	harmless      []any
	// Where irrelevant holds, a value that would be refused is ignored with a warning. It may be nil.
	irrelevant condition
}

// place says where a field may be in a request with batch_input.
type place int

const (
	perRequest       place = iota // beside batch_input, for all items
	perItem                       // in each item; see [request.inherits] for a value beside batch_input
	perRequestOrItem              // in an item, or beside batch_input for the items that lack it
)

// supported is a field that the operation reads.
func supported(k valueDecoder) field { return field{decoder: k} }

// rejected is a field that is refused for this reason, unless it is empty, zero or false, or has
// one of the harmless values.
func rejected(k valueDecoder, why string, harmless ...any) field {
	return field{decoder: orOff(k), place: perRequestOrItem, refusalReason: why, harmless: harmless}
}

// noEffect is a field of which no value changes anything here. Its row says why.
func noEffect(k valueDecoder) field {
	return field{decoder: k, place: perRequestOrItem, irrelevant: anywhere}
}

// payload is a field with the data of one operation, of which a batch has one in each item.
func payload(k valueDecoder) field { return field{decoder: k, place: perItem, irrelevant: besideBatch} }

func (f field) withDefault(value any) field   { f.defaultValue = value; return f }
func (f field) in(p place) field              { f.place = p; return f }
func (f field) lenient(where condition) field { f.irrelevant = where; return f }

// with returns a table with the rows of both. Those of more replace those of t.
func (t fieldTable) with(more fieldTable) fieldTable {
	both := maps.Clone(t)
	maps.Copy(both, more)
	return both
}

// decode decodes the fields that the table has, and returns the names of the others. A field
// with the value null is missing.
func (t fieldTable) decode(raw map[string]any) (decoded fields, unknown []string, err error) {
	decoded = fields{table: t, raw: raw, given: map[string]any{}}
	for _, name := range sortedNames(make([]string, 0, 8), raw) {
		row, known := t[name]
		if raw[name] == nil {
			continue
		}
		if !known {
			unknown, decoded.incomplete = append(unknown, name), true
			continue
		}
		value, err := row.decoder(raw[name])
		if err != nil {
			return decoded, nil, fieldError(name, ": "+err.Error())
		}
		if row.refusalReason != "" && !isZero(value) && !slices.ContainsFunc(row.harmless, func(h any) bool { return reflect.DeepEqual(h, value) }) {
			return decoded, nil, fieldError(name, " is not supported: "+row.refusalReason)
		}
		if value != nil {
			decoded.given[name] = value
		}
	}
	return decoded, unknown, nil
}

// fieldError refuses a field of a table. Its text is the name and the problem.
func fieldError(name, problem string) error {
	return &refusal{status: http.StatusBadRequest, text: name + problem, reason: reasonField, field: name}
}

func isZero(value any) bool {
	v := reflect.ValueOf(value)
	return value == nil || v.IsZero() || (v.Kind() == reflect.Slice || v.Kind() == reflect.Map) && v.Len() == 0
}

// unknownFieldsWarning is the warning about fields that are in no table, in the words that Vault's
// clients know.
func unknownFieldsWarning(names []string) string {
	return fmt.Sprintf("Endpoint ignored these unrecognized parameters: %.80s", names)
}

// fields are the decoded fields of a request, or of one item of a batch.
type fields struct {
	table fieldTable
	raw   map[string]any
	given map[string]any
	// incomplete is set if the client has sent something that was ignored.
	incomplete bool
}

// mayBeMisplaced reports whether a field is absent, and something that was ignored may have been meant as that field.
func (f fields) mayBeMisplaced(name string) bool {
	_, named := f.raw[name]
	return f.incomplete && !named && !f.has(name)
}

// has reports whether the client has sent a field.
func (f fields) has(name string) bool { return f.given[name] != nil }

func (f fields) value(name string) any {
	if f.has(name) {
		return f.given[name]
	}
	return f.table[name].defaultValue
}

func (f fields) text(name string) string            { return valueOf[string](f, name) }
func (f fields) data(name string) []byte            { return valueOf[[]byte](f, name) }
func (f fields) number(name string) int             { return valueOf[int](f, name) }
func (f fields) flag(name string) bool              { return valueOf[bool](f, name) }
func (f fields) duration(name string) time.Duration { return valueOf[time.Duration](f, name) }
func (f fields) list(name string) []string          { return valueOf[[]string](f, name) }
func (f fields) object(name string) map[string]any  { return valueOf[map[string]any](f, name) }

func valueOf[T any](f fields, name string) T {
	value, _ := f.value(name).(T)
	return value
}
