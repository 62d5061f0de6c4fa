// Package plainjson reads the tokens of the usual requests to use a key. Most of such a request is base64, on which
// encoding/json spends more time than a software device on the operation. Whatever this package does not accept may
// still be valid, and its callers give that to encoding/json.
package plainjson

import (
	"bytes"
	"encoding/base64"
)

// special is 1 for the bytes that need encoding/json if they are in a string.
var special = func() (is [256]byte) {
	for c := range is {
		if c < ' ' || c > '~' || c == '\\' || c == '"' {
			is[c] = 1
		}
	}
	return is
}()

// IsPlain reports whether a text is printable ASCII that needs no escape.
func IsPlain[T string | []byte](text T) bool {
	var found byte
	for i := range len(text) {
		found |= special[text[i]]
	}
	return found == 0
}

// Scanner is the unread rest of a JSON text.
type Scanner []byte

// Consume reads white space, and then this token if it comes next.
func (s *Scanner) Consume(token string) (found bool) {
	if len(*s) > 0 && (*s)[0] <= ' ' {
		*s = bytes.TrimLeft(*s, " \t\r\n")
	}
	*s, found = bytes.CutPrefix(*s, []byte(token))
	return found
}

// AtEnd reports whether only white space is left.
func (s *Scanner) AtEnd() bool { return s.Consume("") && len(*s) == 0 }

// ScanSequence reads an object or a list that is not empty. member reads what is between two commas.
func (s *Scanner) ScanSequence(opening, closing string, member func() bool) bool {
	ok := s.Consume(opening) && member()
	for ok && s.Consume(",") {
		ok = member()
	}
	return ok && s.Consume(closing)
}

// ScanString reads a plain string. The result is a part of the JSON text.
func (s *Scanner) ScanString() ([]byte, bool) {
	text, ok := s.scanQuoted()
	return text, ok && IsPlain(text)
}

// ScanBase64 reads a string of base64.
func (s *Scanner) ScanBase64() ([]byte, bool) {
	text, ok := s.scanQuoted()
	raw := make([]byte, base64.StdEncoding.DecodedLen(len(text)))
	n, err := base64.StdEncoding.Decode(raw, text)
	return raw[:n], ok && err == nil && base64.StdEncoding.EncodedLen(n) == len(text) // Decode skips line ends, which JSON forbids
}

func (s *Scanner) scanQuoted() (text []byte, ok bool) {
	if s.Consume(`"`) {
		text, *s, ok = bytes.Cut(*s, []byte(`"`))
	}
	return text, ok
}
