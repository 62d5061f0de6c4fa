// Package subject writes and reads the facts in the detail of an audit record. docs/reference/audit-records.md
// describes them. What it writes is hashed into the replicated state, so it must never change.
// Programs outside this module cannot import it.
//
// A detail is a text for people, and then a tab before each fact: name=value. Neither the text nor a value
// has a control character, also in released records. So nothing that a user wrote can pass for a fact.
package subject

import "strings"

// Attr is one thing that a record says. A name can occur several times.
type Attr struct{ Name, Value string }

// These facts are read by the product itself.
const (
	ActorName       = "actor_name" // the actor's name at that time
	NodeName        = "node_name"  // that of the node that proposed the change
	Requester       = "asker"      // who asked for a ceremony
	Key             = "key"        // the key's name, where it is not the target
	Continues       = "continues"  // in a record of the action More: the number of the record that it continues
	ContinuedAction = "of_action"  // and that record's action
)

// ActionMore is the action of a record with the facts for which the record before had no room.
const ActionMore = "audit.more"

// Append adds a fact to a detail. A value with more than letters, digits and a few signs is written as a
// JSON string. strconv.Quote would not do: its result depends on the Unicode tables of the build.
func Append(detail []byte, f Attr) []byte {
	detail = append(append(append(detail, '\t'), f.Name...), '=')
	if canOmitQuotes(f.Value) {
		return append(detail, f.Value...)
	}
	detail = append(detail, '"')
	for _, c := range []byte(f.Value) {
		if c == '"' || c == '\\' {
			detail = append(detail, '\\')
		}
		detail = append(detail, c)
	}
	return append(detail, '"')
}

func canOmitQuotes(value string) bool {
	for _, c := range []byte(value) {
		if !('a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || '0' <= c && c <= '9' || strings.IndexByte("._/-:@,+", c) >= 0) {
			return false
		}
	}
	return value != ""
}

// Parse splits a detail into its text and its facts. A record from before command version 8 has no facts.
func Parse(detail string) (text string, facts []Attr) {
	text, rest, found := strings.Cut(detail, "\t")
	if !found {
		return text, nil
	}
	for field := range strings.SplitSeq(rest, "\t") {
		name, value, _ := strings.Cut(field, "=")
		facts = append(facts, Attr{name, unquote(value)})
	}
	return text, facts
}

// Text returns a detail without its facts.
func Text(detail string) string {
	text, _, _ := strings.Cut(detail, "\t")
	return text
}

// Value returns the value of the first fact with a name, or "".
func Value(detail, name string) string {
	_, rest, _ := strings.Cut(detail, "\t"+name+"=")
	value, _, _ := strings.Cut(rest, "\t")
	return unquote(value)
}

func unquote(value string) string {
	if len(value) < 2 || value[0] != '"' {
		return value
	}
	plain := make([]byte, 0, len(value))
	for i := 1; i < len(value)-1; i++ {
		if value[i] == '\\' {
			i++
		}
		plain = append(plain, value[i])
	}
	return string(plain)
}

// JSONSizeBound returns how many bytes a text takes at most in a line of JSON that has only ASCII.
func JSONSizeBound(text []byte) int {
	size := 0
	for _, c := range text {
		switch {
		case c == '<' || c == '>' || c == '&':
			size += 6
		case c >= 0x80:
			size += 3
		case c == '"' || c == '\\' || c == '\t':
			size += 2
		default:
			size++
		}
	}
	return size
}
