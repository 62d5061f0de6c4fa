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

// special is 1 for each byte that cannot appear in a plain string, and 0 for the others.
var special = func() (is [256]byte) {
	for c := range is {
		if c < ' ' || c > '~' || c == '\\' || c == '"' {
			is[c] = 1
		}
	}
	return is
}()

// IsPlain reports whether text consists of printable ASCII characters that need no escaping in JSON.
func IsPlain[T string | []byte](text T) bool {
	var found byte
	for i := range len(text) {
		found |= special[text[i]]
	}
	return found == 0
}

// A Scanner holds the unread remainder of a JSON text. The Scan methods report whether they succeeded, and may
// consume input even if they fail.
type Scanner []byte

// Consume skips white space. It then reports whether token comes next, and consumes it if so.
func (s *Scanner) Consume(token string) (found bool) {
	if len(*s) > 0 && (*s)[0] <= ' ' {
		*s = bytes.TrimLeft(*s, " \t\r\n")
	}
	*s, found = bytes.CutPrefix(*s, []byte(token))
	return found
}

// AtEnd reports whether only white space is left.
func (s *Scanner) AtEnd() bool { return s.Consume("") && len(*s) == 0 }

// ScanSequence reads a non-empty object or array with the given brackets. It calls member to read each element.
func (s *Scanner) ScanSequence(opening, closing string, member func() bool) bool {
	ok := s.Consume(opening) && member()
	for ok && s.Consume(",") {
		ok = member()
	}
	return ok && s.Consume(closing)
}

// ScanString reads a string that satisfies [IsPlain]. The result aliases the input.
func (s *Scanner) ScanString() ([]byte, bool) {
	text, ok := s.scanQuoted()
	return text, ok && IsPlain(text)
}

// ScanBase64 reads a string in standard, padded base64 and returns the decoded bytes.
func (s *Scanner) ScanBase64() ([]byte, bool) {
	text, ok := s.scanQuoted()
	raw := make([]byte, base64.StdEncoding.DecodedLen(len(text)))
	n, err := base64.StdEncoding.Decode(raw, text)
	// Decode skips line breaks, which JSON forbids in a string. Comparing the lengths detects them.
	return raw[:n], ok && err == nil && base64.StdEncoding.EncodedLen(n) == len(text)
}

// scanQuoted reads the bytes between two quotation marks, without interpreting escapes.
func (s *Scanner) scanQuoted() (text []byte, ok bool) {
	if s.Consume(`"`) {
		text, *s, ok = bytes.Cut(*s, []byte(`"`))
	}
	return text, ok
}
