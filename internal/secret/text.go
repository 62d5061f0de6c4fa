package secret

import (
	"bytes"
	"unicode"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// rawPasswordSize is the length of the passwords that sc-hsm-tool makes for several custodians. They
// are any bytes, so a line end may be one of them.
const rawPasswordSize = 8

// parseSecretText returns the secret in a text that was saved or typed. A byte-order mark, UTF-16, and
// blanks and line ends around the text are no part of it. If the text is more than one line end
// longer than the secret, [Alternatives] returns what else it may stand for.
func parseSecretText(text []byte) *Bytes {
	verbatim := trimFinalNewline(text)
	plain := decodeIfLatin1(textfile.Plain(bytes.Clone(text)))
	defer Wipe(plain)
	meant := bytes.TrimFunc(plain, isBlankRune)
	if !utf8.Valid(meant) || bytes.ContainsRune(meant, utf8.RuneError) || len(meant) == 0 {
		meant = verbatim // these are bytes, and no text
	}
	others := [][]byte{verbatim}
	if len(text) == rawPasswordSize && !isText(verbatim) {
		others = append(others, text)
	}
	b := Take(bytes.Clone(meant))
	for _, other := range others {
		if len(other) > 0 && !bytes.Equal(other, meant) {
			b.alternatives = append(b.alternatives, Take(bytes.Clone(other)))
		}
	}
	return b
}

// decodeIfLatin1 converts what editors save as ANSI in western Europe: text that is mostly ASCII, and not
// UTF-8. It takes over text, and returns anything else as it is.
func decodeIfLatin1(text []byte) []byte {
	high := 0
	for _, c := range text {
		if c >= 0xA0 {
			high++
		} else if unicode.IsControl(rune(c)) && c != '\t' && c != '\r' && c != '\n' {
			return text
		}
	}
	if utf8.Valid(text) || 3*high > len(bytes.TrimSpace(text)) {
		return text
	}
	defer Wipe(text)
	plain := make([]byte, 0, len(text)+high) // it does not grow, which would leave a copy behind
	for _, c := range text {
		plain = utf8.AppendRune(plain, rune(c))
	}
	return plain
}

// isBlankRune also recognises blanks without a width, which come with text that is copied from a page, and
// the Ctrl-Z with which Windows' copy ends a file.
func isBlankRune(r rune) bool {
	return unicode.IsSpace(r) || r == '\uFEFF' || r == '\u200B' || r == 0x1A
}

// IsBlank reports whether a text has only blanks, line ends and a byte-order mark. Nothing new may be
// encrypted under it. Sources still return it, since the first release has taken it for a passphrase.
func IsBlank(text []byte) bool {
	plain := textfile.Plain(bytes.Clone(text))
	defer Wipe(plain)
	return len(bytes.TrimFunc(plain, func(r rune) bool { return isBlankRune(r) || r == 0 })) == 0
}

// Alternatives returns what the text of a secret from a [Source] may stand for, other than the secret
// itself: the likely one first. The first release took a text as it was, except for one line end.
// So a PIN or passphrase that it has set may have the blanks and marks of its file. Others are
// wiped with b.
func Alternatives(b *Bytes) []*Bytes {
	if b == nil {
		return nil
	}
	return b.alternatives
}
