package secret

import (
	"bytes"
	"unicode"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// A PIN or passphrase should work whichever editor saved it. Editors add byte-order marks and line
// breaks, and some write UTF-16 or Latin-1, so this file normalises the text of a secret. The first
// version of this program did not, and a PIN that it set may include those extra bytes. The original
// bytes are therefore retained as [Alternatives], which callers can try if the normalised secret is
// rejected.
//
// A file may also contain a raw secret, which consists of random bytes and is not text: a key of
// [KeySize] bytes, or a password of rawPasswordSize bytes.

// rawPasswordSize is the length in bytes of the password that OpenSC's sc-hsm-tool generates when it
// splits a password among several custodians. Such a password is binary, so its last byte may happen
// to be a newline.
const rawPasswordSize = 8

// parseSecretText returns the secret in input, which was read from a file or typed at a prompt. It
// converts text to UTF-8, and strips a byte-order mark and surrounding white space. If the input
// cannot be decoded as text or is blank, it strips at most a final line break.
//
// Other interpretations of the input that differ from the result become its [Alternatives].
// parseSecretText does not modify input, which the caller must wipe.
func parseSecretText(input []byte) *Bytes {
	verbatim := trimFinalNewline(input) // the secret without normalisation
	// textfile.Plain decodes UTF-16 and strips a byte-order mark. It may overwrite its argument.
	decoded := decodeIfLatin1(textfile.Plain(bytes.Clone(input)))
	defer Wipe(decoded)

	value := bytes.TrimFunc(decoded, isBlankRune)
	if !utf8.Valid(value) || bytes.ContainsRune(value, utf8.RuneError) || len(value) == 0 {
		value = verbatim // the input is binary or blank
	}

	candidates := candidateAlternatives(input, verbatim, value)
	result := Take(bytes.Clone(value)) // Take wipes its argument
	for _, candidate := range candidates {
		if len(candidate) > 0 && !bytes.Equal(candidate, value) {
			result.alternatives = append(result.alternatives, Take(bytes.Clone(candidate)))
		}
	}
	return result
}

// candidateAlternatives returns the subslices of input that the user may have meant instead of value,
// the most likely first. verbatim is input without normalisation, and normally without its final line break.
func candidateAlternatives(input, verbatim, value []byte) [][]byte {
	candidates := [][]byte{verbatim}

	// The last byte of a raw password may have been mistaken for a line break.
	if len(input) == rawPasswordSize && !isText(verbatim) {
		candidates = append(candidates, input)
	}

	// A raw secret that ends in "\r" may have been saved with a "\n" after it. Drop only the "\n".
	isBinary := bytes.Equal(value, verbatim) && !isText(verbatim)
	if isBinary && mayBeRawSecretEndingInCR(input) {
		candidates = append(candidates, input[:len(input)-1])
	}
	return candidates
}

// mayBeRawSecretEndingInCR reports whether the "\r\n" at the end of input may be the last byte of a
// raw key or password followed by a newline, rather than a Windows line break.
func mayBeRawSecretEndingInCR(input []byte) bool {
	size := len(input) - 1
	return (size == KeySize || size == rawPasswordSize) && bytes.HasSuffix(input, []byte("\r\n"))
}

// decodeIfLatin1 converts text to UTF-8 if it appears to be Latin-1, which Windows editors in
// western Europe call "ANSI". In that case it wipes text. Otherwise it returns text unchanged.
//
// Text appears to be Latin-1 if it is not valid UTF-8, has no control characters other than tabs
// and line breaks, and is at least two thirds ASCII, not counting surrounding white space.
func decodeIfLatin1(text []byte) []byte {
	nonASCII := 0
	for _, c := range text {
		switch {
		case c >= 0xA0: // the printable non-ASCII characters of Latin-1
			nonASCII++
		case c == '\t' || c == '\r' || c == '\n':
			// These control characters are normal in text.
		case unicode.IsControl(rune(c)):
			return text
		}
	}
	if utf8.Valid(text) || 3*nonASCII > len(bytes.TrimSpace(text)) {
		return text
	}

	defer Wipe(text)
	// Each non-ASCII character takes two bytes in UTF-8. Allocate the full size, since growing the
	// slice would leave an unwiped copy.
	decoded := make([]byte, 0, len(text)+nonASCII)
	for _, c := range text {
		decoded = utf8.AppendRune(decoded, rune(c))
	}
	return decoded
}

// isBlankRune reports whether r is white space or an invisible character that is commonly added by
// accident. The zero-width spaces U+FEFF and U+200B come with text copied from web pages, and the
// Windows copy command appends Ctrl-Z (0x1A) to a file.
func isBlankRune(r rune) bool {
	switch r {
	case '\uFEFF', '\u200B', 0x1A:
		return true
	}
	return unicode.IsSpace(r)
}

// IsBlank reports whether text contains nothing but white space, NULs and invisible characters such
// as a byte-order mark.
//
// Callers must not encrypt new data under a blank passphrase. A [Source] still returns one, because
// the first version of this program accepted blank passphrases and its files must remain readable.
func IsBlank(text []byte) bool {
	decoded := textfile.Plain(bytes.Clone(text))
	defer Wipe(decoded)
	return len(bytes.TrimFunc(decoded, func(r rune) bool { return isBlankRune(r) || r == 0 })) == 0
}

// Alternatives returns other interpretations of the input from which a [Source] read b, the most
// likely first. It returns nil if there are none. The alternatives belong to b and are wiped with it.
//
// The first version of this program removed only a final line break from the input, so a PIN or
// passphrase that it set may include the white space or byte-order mark of its file.
func Alternatives(b *Bytes) []*Bytes {
	if b == nil {
		return nil
	}
	return b.alternatives
}
