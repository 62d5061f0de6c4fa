// Package textfile reads text files in the forms that editors and shells produce: with a byte-order mark (BOM), in
// UTF-16, with Windows line ends, or with white space around the lines. The programs of this module use it for text
// files that a user supplies. Start with [Plain], or with [Blocks] for PEM.
//
// [Plain] leaves DER, and UTF-8 text without a BOM, unchanged. It does not guarantee that its result is valid UTF-8.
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

// Plain removes a leading byte-order mark, and converts UTF-16 to UTF-8. It takes ownership of content, which may be
// secret: either the result is a subslice of content, or content has been wiped.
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

// isASCIIInUTF16 reports whether content consists of at least two ASCII characters in UTF-16, without a BOM. offset
// is the position of the non-zero byte in each pair: 0 for little endian, and 1 for big endian.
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

// fromUTF16 converts content[start:] to UTF-8, and wipes content.
func fromUTF16(content []byte, start int, order binary.ByteOrder) []byte {
	defer clear(content)
	plain := make([]byte, 0, len(content)/2*utf8.UTFMax) // growing the buffer would leave an unwiped copy behind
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
	return append(plain, rest...) // an odd final byte is typically a line end that another program has appended
}
