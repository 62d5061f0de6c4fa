package transit

import (
	"fmt"
	"maps"
	"net/http"
	"reflect"
	"slices"
	"time"
)

// fieldTable declares the request fields of one operation, by name. The operation receives the values that its table
// has decoded. A field that is not in the table is ignored with a warning.
type fieldTable map[string]field

// field describes how a request field is decoded and validated. Create one with [supported], [rejected], [noEffect]
// or [payload].
type field struct {
	decoder      valueDecoder
	defaultValue any // used if the field is absent; nil means the zero value
	place        place
	// If refusalReason is set, a non-zero value is refused with that reason, unless it is listed in harmless.
	refusalReason string
	harmless      []any
	// irrelevant reports whether the field cannot affect the result of a particular request. If so, [request.decode]
	// ignores an invalid or unsupported value with a warning instead of refusing it. irrelevant may be nil.
	irrelevant condition
}

// place specifies where a field belongs in a batch, which is a request with a list of items in the field batch_input.
type place int

const (
	perRequest       place = iota // at the top level, where it applies to all items
	perItem                       // in each item; see [request.inherits] for a top-level value
	perRequestOrItem              // in an item, or at the top level as the default for all items
	perItemOnly                   // in an item; OpenBao ignores a top-level value, so that is refused
)

// supported declares a field that the operation reads.
func supported(decoder valueDecoder) field { return field{decoder: decoder} }

// rejected declares a field of an unsupported feature. The field is refused with the given reason, unless its value is
// empty, zero, false or listed in harmless. [orOff] accepts false and 0 whatever the field's type.
func rejected(decoder valueDecoder, reason string, harmless ...any) field {
	return field{decoder: orOff(decoder), place: perRequestOrItem, refusalReason: reason, harmless: harmless}
}

// noEffect declares a field that is accepted because none of its values could change the result here.
func noEffect(decoder valueDecoder) field {
	return field{decoder: decoder, place: perRequestOrItem, irrelevant: anywhere}
}

// payload declares a field that holds the input of an operation. In a batch, each item has its own, so an invalid
// value at the top level, beside batch_input, only causes a warning.
func payload(decoder valueDecoder) field {
	return field{decoder: decoder, place: perItem, irrelevant: besideBatch}
}

func (f field) withDefault(value any) field { f.defaultValue = value; return f }
func (f field) in(p place) field            { f.place = p; return f }

// lenient returns a copy of f whose unacceptable values are ignored with a warning if the condition holds.
func (f field) lenient(when condition) field { f.irrelevant = when; return f }

// with returns the union of two tables. Entries in more take precedence.
func (t fieldTable) with(more fieldTable) fieldTable {
	both := maps.Clone(t)
	maps.Copy(both, more)
	return both
}

// decode decodes the fields of raw that t declares, and returns the names of the others in unknown. A field whose
// value is null is treated as absent.
func (t fieldTable) decode(raw map[string]any) (decoded fields, unknown []string, err error) {
	decoded = fields{table: t, raw: raw, values: map[string]any{}}
	for _, name := range sortedNames(make([]string, 0, typicalFieldCount), raw) {
		spec, known := t[name]
		if raw[name] == nil {
			continue
		}
		if !known {
			unknown = append(unknown, name)
			decoded.someIgnored = true
			continue
		}
		value, err := spec.decoder(raw[name])
		if err != nil {
			return decoded, nil, fieldError(name, ": "+err.Error())
		}
		equalsValue := func(h any) bool { return reflect.DeepEqual(h, value) }
		if spec.refusalReason != "" && !isZero(value) && !slices.ContainsFunc(spec.harmless, equalsValue) {
			return decoded, nil, fieldError(name, " is not supported: "+spec.refusalReason)
		}
		if value != nil {
			decoded.values[name] = value
		}
	}
	return decoded, unknown, nil
}

// fieldError returns a refusal that is attributed to the named field. Its message is name followed by problem.
func fieldError(name, problem string) error {
	return &refusal{status: http.StatusBadRequest, text: name + problem, reason: reasonField, field: name}
}

// isZero reports whether value is nil, a zero value, or an empty slice or map.
func isZero(value any) bool {
	v := reflect.ValueOf(value)
	return value == nil || v.IsZero() || ((v.Kind() == reflect.Slice || v.Kind() == reflect.Map) && v.Len() == 0)
}

// unknownFieldsWarning returns the warning about undeclared fields, in the wording that Vault's clients recognise.
func unknownFieldsWarning(names []string) string {
	return fmt.Sprintf("Endpoint ignored these unrecognized parameters: %.80s", names)
}

// fields are the decoded fields of a request, or of one item of a batch.
type fields struct {
	table  fieldTable
	raw    map[string]any // the values before decoding
	values map[string]any // the decoded values, including those that an item inherits
	// someIgnored is set if a field that the client has sent was ignored, for example because its name is unknown.
	someIgnored bool
}

// mayBeMisplaced reports whether a field is absent, and something that was ignored may have been meant as that field.
// For example, a client that misspells "input" must receive an error, and not a signature of the empty message.
func (f fields) mayBeMisplaced(name string) bool {
	_, sent := f.raw[name]
	return f.someIgnored && !sent && !f.has(name)
}

// has reports whether the client supplied a value for the field.
func (f fields) has(name string) bool { return f.values[name] != nil }

// hasText reports whether the client supplied a string for the field that is not empty.
func (f fields) hasText(name string) bool { return f.has(name) && f.text(name) != "" }

// value returns the decoded value of a field, or its default if the field is absent.
func (f fields) value(name string) any {
	if f.has(name) {
		return f.values[name]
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
