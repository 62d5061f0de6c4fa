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

// Skip reads white space, and then this token if it comes next.
func (s *Scanner) Skip(token string) (found bool) {
	if len(*s) > 0 && (*s)[0] <= ' ' {
		*s = bytes.TrimLeft(*s, " \t\r\n")
	}
	*s, found = bytes.CutPrefix(*s, []byte(token))
	return found
}

// AtEnd reports whether only white space is left.
func (s *Scanner) AtEnd() bool { return s.Skip("") && len(*s) == 0 }

// Sequence reads an object or a list that is not empty. member reads what is between two commas.
func (s *Scanner) Sequence(opening, closing string, member func() bool) bool {
	ok := s.Skip(opening) && member()
	for ok && s.Skip(",") {
		ok = member()
	}
	return ok && s.Skip(closing)
}

// Text reads a plain string. The result is a part of the JSON text.
func (s *Scanner) Text() ([]byte, bool) {
	text, ok := s.quoted()
	return text, ok && IsPlain(text)
}

// Bytes reads a string of base64.
func (s *Scanner) Bytes() ([]byte, bool) {
	text, ok := s.quoted()
	raw := make([]byte, base64.StdEncoding.DecodedLen(len(text)))
	n, err := base64.StdEncoding.Decode(raw, text)
	return raw[:n], ok && err == nil && base64.StdEncoding.EncodedLen(n) == len(text) // Decode skips line ends, which JSON forbids
}

func (s *Scanner) quoted() (text []byte, ok bool) {
	if s.Skip(`"`) {
		text, *s, ok = bytes.Cut(*s, []byte(`"`))
	}
	return text, ok
}
