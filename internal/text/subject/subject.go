// Package subject encodes and parses facts, the name=value attributes in the detail field of an audit record.
// docs/reference/audit-records.md describes them. The encoding is hashed into the replicated state, so it must never
// change. Programs outside this module cannot import it.
//
// A detail consists of human-readable text followed by facts, each of which is preceded by a tab. Neither the text
// nor a value contains control characters, even in records from earlier releases, so user input cannot forge a fact.
//
// Start with [Append] and [Parse].
package subject

import "strings"

// Attr is one fact of an audit record. A record may have several facts with the same name.
type Attr struct{ Name, Value string }

// These are the names of the facts that the product itself reads.
const (
	ActorName       = "actor_name" // the actor's name when the record was written
	NodeName        = "node_name"  // the name of the node that proposed the change
	Requester       = "asker"      // who requested a ceremony
	Key             = "key"        // the key's name, if the key is not the record's target
	Continues       = "continues"  // in an ActionMore record, the number of the record that it continues
	ContinuedAction = "of_action"  // in an ActionMore record, the action of the record that it continues
)

// ActionMore is the action of a continuation record, which holds facts that did not fit in the previous record.
const ActionMore = "audit.more"

// Append appends a fact to detail. The value must not contain control characters. It is written as a JSON string if it
// is empty or contains anything but ASCII letters, digits and a few punctuation marks. strconv.Quote is unsuitable,
// because its result depends on the Unicode tables of the build.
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
		alphanumeric := ('a' <= c && c <= 'z') || ('A' <= c && c <= 'Z') || ('0' <= c && c <= '9')
		if !alphanumeric && strings.IndexByte("._/-:@,+", c) < 0 {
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

// Value returns the value of the first fact with the given name, or "" if there is none.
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

// JSONSizeBound returns an upper bound on the size of text when it is escaped as ASCII-only JSON. It assumes valid
// UTF-8 with no control characters other than tabs.
func JSONSizeBound(text []byte) int {
	size := 0
	for _, c := range text {
		switch {
		case c == '<' || c == '>' || c == '&':
			size += 6 // \u00XX
		case c >= 0x80:
			size += 3 // at worst, two bytes become one \uXXXX, or four bytes become two
		case c == '"' || c == '\\' || c == '\t':
			size += 2
		default:
			size++
		}
	}
	return size
}
