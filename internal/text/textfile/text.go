// Package textfile reads text files in the forms that editors and shells produce: with a byte-order mark (BOM), in
// UTF-16, with Windows line ends, or with white space around the lines. The programs of this module use it for text
// files that a user supplies. Start with [Plain], or with [Blocks] for PEM.
//
// Only a BOM selects an encoding. Content without one, such as DER, is not converted, so it may be invalid UTF-8.
package textfile

import (
	"bytes"
	"io"
	"unicode"
	"unicode/utf8"

	encodings "golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

func newDecoder() transform.Transformer { return encodings.BOMOverride(transform.Nop) }

// Plain converts content from the encoding that its byte-order mark specifies to UTF-8, and removes the mark. It takes
// ownership of content, which may be secret: either the result is content, or content has been wiped.
func Plain(content []byte) []byte {
	if len(content) == 0 || content[0] < utf8.RuneSelf {
		return content // no mark starts with an ASCII character, so the API's requests need not be copied
	}
	defer clear(content)
	// transform.Bytes would leave unwiped copies as its buffer grows. Two bytes become at most three, as does an odd
	// last byte, and a short buffer is the decoder's only error.
	text := make([]byte, 3*(len(content)/2+1))
	n, _, _ := newDecoder().Transform(text, content, true /* atEOF */)
	return text[:n]
}

// NewReader is like [Plain] for a stream. It does not wipe its buffers.
func NewReader(r io.Reader) io.Reader { return transform.NewReader(r, newDecoder()) }

// TrimLines is like [Plain], but also converts CRLF and CR to LF, and removes the white space around each line. It
// treats a byte-order mark as white space, because concatenated files can contain several.
func TrimLines(content []byte) []byte {
	text := Plain(content)
	trimmed := text[:0]
	for rest := text; ; {
		end := bytes.IndexAny(rest, "\r\n")
		if end < 0 {
			trimmed = append(trimmed, bytes.TrimFunc(rest, isBlank)...)
			break
		}
		line := bytes.TrimFunc(rest[:end], isBlank)
		if bytes.HasPrefix(rest[end:], []byte("\r\n")) {
			end++
		}
		trimmed, rest = append(append(trimmed, line...), '\n'), rest[end+1:]
	}
	clear(text[len(trimmed):]) // the unused tail may contain part of a private key
	return trimmed
}

func isBlank(r rune) bool { return unicode.IsSpace(r) || r == '\uFEFF' }
