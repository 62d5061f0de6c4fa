// Package textfiletest generates the variants in which editors may save a text file, for testing parsers.
package textfiletest

import (
	"encoding/binary"
	"strings"
	"unicode/utf16"
)

// Variants returns equivalent forms of text, keyed by description. They differ in encoding, line endings and
// surrounding white space.
func Variants(text string) map[string][]byte {
	windows := strings.ReplaceAll(text, "\n", "\r\n")
	return map[string][]byte{
		"as it is":             []byte(text),
		"Windows":              []byte(windows),
		"Notepad":              []byte("\uFEFF" + windows),
		"PowerShell":           encodeUTF16(binary.LittleEndian, "\uFEFF"+windows),
		"UTF-16, big endian":   encodeUTF16(binary.BigEndian, "\uFEFF"+text),
		"without its line end": []byte(strings.TrimRight(text, "\n")),
		"more line ends":       []byte("\n" + text + "\n\n"),
		"blanks around it":     []byte(" " + text + " \t\n"),
	}
}

func encodeUTF16(order binary.AppendByteOrder, text string) (out []byte) {
	for _, unit := range utf16.Encode([]rune(text)) {
		out = order.AppendUint16(out, unit)
	}
	return out
}
