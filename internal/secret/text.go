package secret

import (
	"bytes"
	"slices"
	"unicode"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// A PIN or passphrase should work whichever editor saved it. Editors add byte-order marks and line
// breaks, and some write UTF-16, so this file normalises the text of a secret. Earlier releases read some
// files differently, and what they stored must still open. Their readings are therefore retained as
// [Alternatives], which callers can try if the normalised secret is rejected.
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
	decoded := textfile.Plain(bytes.Clone(input))
	defer Wipe(decoded)

	value := bytes.TrimFunc(decoded, isBlankRune)
	if !utf8.Valid(value) || bytes.ContainsRune(value, utf8.RuneError) || len(value) == 0 {
		value = verbatim // the input is binary or blank
	}

	candidates := candidateAlternatives(input, verbatim, value)
	isOutsideLatin1 := func(c byte) bool { return c >= 0x80 && c < 0xA0 }
	if !utf8.Valid(decoded) && !slices.ContainsFunc(decoded, isOutsideLatin1) {
		// Releases up to 0.8.0 may have stored the secret after converting it from Latin-1.
		converted := decodeLatin1(decoded)
		defer Wipe(converted)
		if text := bytes.TrimFunc(converted, isBlankRune); isText(text) {
			candidates = slices.Insert(candidates, 0, text)
		}
	}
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

// decodeLatin1 returns a copy of text in UTF-8, which the caller must wipe.
func decodeLatin1(text []byte) []byte {
	decoded := make([]byte, 0, 2*len(text)) // growing the slice would leave an unwiped copy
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

// IsUTF8 reports whether text is valid UTF-8 without NULs, which would indicate UTF-16 without a byte-order mark.
//
// A [Source] returns other input unconverted. As a new PIN or passphrase, it would differ from the same characters
// typed at a prompt.
func IsUTF8(text []byte) bool { return utf8.Valid(text) && bytes.IndexByte(text, 0) < 0 }

// Converted returns the alternative that results from reading b as Latin-1, or nil if b is UTF-8 or binary data. It is
// the first of the [Alternatives], and is what releases up to 0.8.0 used instead of b.
func Converted(b *Bytes) *Bytes {
	isUTF8 := func(b *Bytes) (ok bool) {
		b.With(func(p []byte) { ok = utf8.Valid(p) })
		return ok
	}
	if others := Alternatives(b); len(others) > 0 && !isUTF8(b) && isUTF8(others[0]) {
		return others[0]
	}
	return nil
}

// Alternatives returns other interpretations of the input from which a [Source] read b, the most
// likely first. It returns nil if there are none. The alternatives belong to b and are wiped with it.
//
// The first version of this program removed only a final line break from the input, so a PIN or
// passphrase that it set may include the white space or byte-order mark of its file. Later releases
// converted some input from Latin-1.
func Alternatives(b *Bytes) []*Bytes {
	if b == nil {
		return nil
	}
	return b.alternatives
}
