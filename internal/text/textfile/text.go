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

	encodings "golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

func newDecoder() transform.Transformer { return encodings.BOMOverride(transform.Nop) }

// Plain converts content from the encoding that its byte-order mark specifies to UTF-8, and removes the mark. It takes
// ownership of content, which may be secret. The result is a part of content if it fits, as PEM always does, so wiping
// content wipes it too. Otherwise content has been wiped.
//
// UTF-16 to which a PEM block in UTF-8 was appended is not converted, so that [Blocks] can report it.
func Plain(content []byte) []byte {
	isUTF16 := bytes.HasPrefix(content, []byte("\xFF\xFE")) || bytes.HasPrefix(content, []byte("\xFE\xFF"))
	if !isUTF16 || bytes.Contains(content, []byte(beginMarker)) {
		return bytes.TrimPrefix(content, []byte("\uFEFF"))
	}
	// transform.Bytes would leave unwiped copies as its buffer grows. Two bytes become at most three, and a short
	// buffer is the decoder's only error.
	text, even := make([]byte, 3*(len(content)/2+1)), len(content)&^1
	n, _, _ := newDecoder().Transform(text, content[:even], true /* atEOF */)
	text = append(text[:n], content[even:]...) // an odd last byte is typically a newline that a shell has appended
	clear(content)
	if len(text) > len(content) {
		return text
	}
	defer clear(text)
	return content[:copy(content, text)]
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
