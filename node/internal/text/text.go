// Package text truncates and sanitises untrusted strings for use in messages, fields and terminals.
package text

import (
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/hsm"
)

// Truncate shortens text to at most limit bytes, without splitting a UTF-8 sequence.
func Truncate(text string, limit int) string {
	if len(text) <= limit {
		return text
	}
	for limit > 0 && !utf8.RuneStart(text[limit]) {
		limit--
	}
	return text[:limit]
}

// SanitiseLabel replaces control characters and invalid UTF-8 with question marks, and truncates the
// result to [hsm.MaxLabel] bytes.
func SanitiseLabel(text string) string {
	text = strings.Map(func(r rune) rune {
		if unicode.IsControl(r) || r == utf8.RuneError {
			return '?'
		}
		return r
	}, text)
	return Truncate(text, hsm.MaxLabel)
}
