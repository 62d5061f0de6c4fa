// Package textfile reads text files as people save them: with a byte-order mark, in UTF-16, with
// the line ends of Windows, or with blanks around their lines. Every program here reads text that
// a user names through this package, and PEM through [Blocks].
//
// Guaranteed: [Plain] does not change text that is UTF-8 without a mark, nor DER. Not guaranteed:
// that the result is UTF-8.
package textfile

import (
	"bytes"
	"encoding/binary"
	"unicode/utf16"
	"unicode/utf8"
)

var (
	utf8BOM    = []byte("\xEF\xBB\xBF")
	utf16LEBOM = []byte("\xFF\xFE")
	utf16BEBOM = []byte("\xFE\xFF")
)

// Plain returns the text in UTF-8 and without a byte-order mark. It takes over content: the result
// is a part of it, or content was wiped.
func Plain(content []byte) []byte {
	switch {
	case bytes.HasPrefix(content, utf8BOM):
		return content[len(utf8BOM):]
	case bytes.HasPrefix(content, utf16LEBOM):
		return fromUTF16(content, len(utf16LEBOM), binary.LittleEndian)
	case bytes.HasPrefix(content, utf16BEBOM):
		return fromUTF16(content, len(utf16BEBOM), binary.BigEndian)
	case isASCIIInUTF16(content, 0):
		return fromUTF16(content, 0, binary.LittleEndian)
	case isASCIIInUTF16(content, 1):
		return fromUTF16(content, 0, binary.BigEndian)
	}
	return content
}

// isASCIIInUTF16 reports whether content is ASCII in UTF-16 without a mark. at is the place of the
// character in its two bytes.
func isASCIIInUTF16(content []byte, offset int) bool {
	if len(content) < 4 || len(content)%2 == 1 {
		return false
	}
	for i := 0; i < len(content); i += 2 {
		if c := content[i+offset]; c == 0 || c >= utf8.RuneSelf || content[i+1-offset] != 0 {
			return false
		}
	}
	return true
}

func fromUTF16(content []byte, start int, order binary.ByteOrder) []byte {
	defer clear(content)
	plain := make([]byte, 0, len(content)/2*utf8.UTFMax) // it does not grow, which would leave a copy behind
	rest := content[start:]
	for len(rest) >= 2 {
		r := rune(order.Uint16(rest))
		rest = rest[2:]
		if utf16.IsSurrogate(r) {
			low := rune(utf8.RuneError)
			if len(rest) >= 2 {
				low = rune(order.Uint16(rest))
			}
			if r = utf16.DecodeRune(r, low); r != utf8.RuneError {
				rest = rest[2:]
			}
		}
		plain = utf8.AppendRune(plain, r)
	}
	return append(plain, rest...) // a line end that another program has added
}
