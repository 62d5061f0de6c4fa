// Package plainjson is a fast path for decoding the JSON of typical key operations. Such a request is mostly base64,
// and encoding/json takes longer to decode it than a software device takes to perform the operation.
//
// [Scanner] accepts only a subset of JSON. Input that it rejects may still be valid, so callers must fall back to
// encoding/json.
package plainjson

import (
	"bytes"
	"encoding/base64"
)

// notPlain is 1 for each byte that [IsPlain] rejects, and 0 for the others. The entries are numbers so that IsPlain
// can combine them without branching on each one.
var notPlain = func() (table [256]byte) {
	for c := range table {
		if c < ' ' || c > '~' || c == '\\' || c == '"' {
			table[c] = 1
		}
	}
	return table
}()

// IsPlain reports whether text consists of printable ASCII characters that need no escaping in JSON.
func IsPlain[T string | []byte](text T) bool {
	var rejected byte
	for i := range len(text) {
		rejected |= notPlain[text[i]]
	}
	return rejected == 0
}

// A Scanner holds the unread remainder of a JSON text. The Scan methods report whether they succeeded, and may
// consume input even if they fail.
type Scanner []byte

// Consume skips white space. It then reports whether token comes next, and consumes it if so.
func (s *Scanner) Consume(token string) (found bool) {
	if len(*s) > 0 && (*s)[0] <= ' ' { // avoids the call for compact JSON
		s.skipSpace()
	}
	*s, found = bytes.CutPrefix(*s, []byte(token))
	return found
}

func (s *Scanner) skipSpace() { *s = bytes.TrimLeft(*s, " \t\r\n") }

// AtEnd skips white space, and reports whether the input ends there.
func (s *Scanner) AtEnd() bool {
	s.skipSpace()
	return len(*s) == 0
}

// ScanSequence reads a non-empty object or array with the given brackets. It calls scanElement to read each element
// from s.
func (s *Scanner) ScanSequence(opening, closing string, scanElement func() bool) bool {
	if !s.Consume(opening) {
		return false
	}
	for {
		if !scanElement() {
			return false
		}
		if !s.Consume(",") {
			return s.Consume(closing)
		}
	}
}

// ScanString reads a string that satisfies [IsPlain]. The result aliases the input.
func (s *Scanner) ScanString() ([]byte, bool) {
	text, ok := s.scanQuoted()
	return text, ok && IsPlain(text)
}

// ScanBase64 reads a string in standard, padded base64 and returns the decoded bytes.
func (s *Scanner) ScanBase64() ([]byte, bool) {
	text, ok := s.scanQuoted()
	decoded := make([]byte, base64.StdEncoding.DecodedLen(len(text)))
	n, err := base64.StdEncoding.Decode(decoded, text)
	if !ok || err != nil {
		return decoded[:n], false
	}
	// Decode skips line breaks, which JSON forbids in a string. Comparing the lengths detects them.
	hasLineBreaks := base64.StdEncoding.EncodedLen(n) != len(text)
	return decoded[:n], !hasLineBreaks
}

// scanQuoted reads the bytes between two quotation marks, without interpreting escapes.
func (s *Scanner) scanQuoted() ([]byte, bool) {
	if !s.Consume(`"`) {
		return nil, false
	}
	text, rest, ok := bytes.Cut(*s, []byte(`"`))
	*s = rest
	return text, ok
}
