package applycmd

import (
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// value is a node of a file's syntax tree, together with its position. Its type is determined by the field that it
// belongs to, not by YAML's rules, so that no, 1e3 and 007 can be names.
//
// The methods of value do not return errors. They record the first error in *err, which all values of a file share.
// Once that error is set, their results are meaningless.
type value struct {
	Place
	name string // the key, if the value is an entry of a mapping
	node *yaml.Node
	err  *error
}

// require records an error unless ok is true.
func (v value) require(ok bool, format string, args ...any) {
	if !ok && *v.err == nil {
		*v.err = v.Errorf(format, args...)
	}
}

func (v value) check(err error) { v.require(err == nil, "%v", err) }

func (v value) checkFSMError(err *fsm.Error) {
	if err != nil {
		v.require(false, "%s", err.Message)
	}
}

func (v value) is(word string) bool { return v.node.Kind == yaml.ScalarNode && v.node.Value == word }

// requireKind records an error if v is missing or not of the given kind, which want describes for the message. It
// reports whether the file is still free of errors.
func (v value) requireKind(kind yaml.Kind, want string) bool {
	const quoted = yaml.SingleQuotedStyle | yaml.DoubleQuotedStyle
	// An empty scalar is a missing value (name:), unless it is quoted (name: "").
	v.require(!v.is("") || v.node.Style&quoted != 0, "the value is missing: expected %s", want)
	v.require(v.node.Kind == kind, "expected %s", want)
	return *v.err == nil
}

func (v value) text() string {
	v.requireKind(yaml.ScalarNode, "a single value")
	return v.node.Value
}

func (v value) nonEmpty() string {
	v.require(v.text() != "", "cannot be empty")
	return v.text()
}

func (v value) number(least, most int) int {
	n, err := strconv.Atoi(v.text())
	v.require(err == nil && least <= n && n <= most, "must be a whole number from %d to %d", least, most)
	return n
}

func (v value) boolean() bool {
	text := strings.ToLower(v.text())
	v.require(text == "true" || text == "false", "must be true or false")
	return text == "true"
}

func (v value) seconds(least, most time.Duration) int64 {
	d, err := usage.ParseDuration(v.text())
	v.check(err)
	v.require(least <= d && d <= most && d%time.Second == 0,
		"must be from %s to %s, in whole seconds", words.Duration(least), words.Duration(most))
	return int64(d / time.Second)
}

// retention is like seconds, but for the time until data is destroyed.
func (v value) retention(least, most time.Duration) int64 {
	_, err := usage.ParseRetention(v.text())
	v.check(err)
	return v.seconds(least, most)
}

// list reads a sequence of minItems to maxItems items. It calls read for each item and returns the results, sorted.
// A duplicate result is an error.
func (v value) list(minItems, maxItems int, read func(value) string) []string {
	if !v.requireKind(yaml.SequenceNode, "a list, such as [a, b]") {
		return nil
	}
	count := len(v.node.Content)
	v.require(minItems <= count && count <= maxItems, "must have %d to %d items, not %d", minItems, maxItems, count)
	texts := []string{}
	for _, n := range v.node.Content[:min(count, maxItems)] {
		item := value{Place: Place{Line: n.Line, Path: v.Path}, node: n, err: v.err}
		text := read(item)
		item.require(!slices.Contains(texts, text), "%.130q is listed twice", text)
		texts = append(texts, text)
	}
	slices.Sort(texts)
	return texts
}

// entries returns the entries of a mapping, sorted by name, including those added by YAML's merge key "<<".
func (v value) entries() []value {
	if !v.requireKind(yaml.MappingNode, "entries of the form NAME: VALUE") {
		return nil
	}
	found := map[string]value{}
	var merged []*yaml.Node // the mappings that "<<" refers to
	for pair := range slices.Chunk(v.node.Content, 2) {
		keyNode, valueNode := pair[0], pair[1]
		key := value{Place: Place{Line: keyNode.Line, Path: v.Path}, node: keyNode, err: v.err}
		if keyNode.Tag == "!!merge" {
			key.require(merged == nil, "the YAML merge key << appears twice: combine them, as in <<: [*a, *b]")
			merged = []*yaml.Node{valueNode}
			if valueNode.Kind == yaml.SequenceNode {
				merged = valueNode.Content
			}
			continue
		}
		name := key.text()
		key.require(len(name) <= 2*fsm.MaxKeyNameLen, "a name of %d bytes is too long", len(name))
		entry := value{Place: key.Field(name), name: name, node: valueNode, err: v.err}
		first, duplicate := found[name]
		entry.require(!duplicate, "duplicate entry, first defined on line %d", first.Line)
		found[name] = entry
	}

	for _, n := range merged {
		for _, entry := range (value{Place: v.Place, node: n, err: v.err}).entries() {
			if _, overridden := found[entry.name]; !overridden {
				found[entry.name] = entry
			}
		}
	}
	return slices.SortedFunc(maps.Values(found), func(a, b value) int { return strings.Compare(a.name, b.name) })
}

// fieldReaders maps each field name of an object to the function that reads the field.
type fieldReaders map[string]func(value)

// readObject reads a mapping with a fixed set of fields, and records their line numbers in v.Place. An unknown field
// or a missing required field is an error.
func (v *value) readObject(known fieldReaders, required ...string) {
	v.fieldLines = map[string]int{}
	for _, entry := range v.entries() {
		read, ok := known[entry.name]
		if !ok {
			// Redact the name, in case the user passed a file that contains secrets by mistake.
			entry.Path = v.Field(secret.RedactName(entry.name)).Path
			entry.require(false, "unknown field: expected one of %s",
				strings.Join(slices.Sorted(maps.Keys(known)), ", "))
			return
		}
		v.fieldLines[entry.name] = entry.Line
		read(entry)
	}
	for _, name := range required {
		v.require(v.fieldLines[name] != 0, "the field %s is missing", name)
	}
}

// at returns a copy of v that reports errors at the given field. readObject must have been called to find its line.
func (v value) at(field string) value {
	v.Place = v.Field(field)
	return v
}

// readEntries calls read for each entry of a mapping, in name order, until an error is recorded.
func readEntries[T Client | Limit | Key | Rule](v value, maxEntries int, read func(value) T) []T {
	entries := v.entries()
	v.require(len(entries) <= maxEntries, "must have at most %d entries, not %d", maxEntries, len(entries))
	all := []T{}
	for _, entry := range entries {
		if *v.err == nil {
			all = append(all, read(entry))
		}
	}
	return all
}
