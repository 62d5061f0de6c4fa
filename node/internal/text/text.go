// Package text makes texts from other sources fit for a message, a field or a terminal.
package text

import (
	"strings"

	"github.com/keycustodian/keycustodian/hsm"
)

// Truncate shortens a text to at most this many bytes, without cutting a character in two.
func Truncate(text string, limit int) string {
	if len(text) <= limit {
		return text
	}
	for limit > 0 && text[limit]&0xC0 == 0x80 {
		limit--
	}
	return text[:limit]
}

// SanitiseLabel replaces control characters and invalid UTF-8 by question marks, and cuts the text to [hsm.MaxLabel] bytes.
func SanitiseLabel(text string) string {
	text = strings.Map(func(r rune) rune {
		if r < 0x20 || 0x7f <= r && r < 0xa0 || r == 0xfffd {
			return '?'
		}
		return r
	}, text)
	return text[:min(len(text), hsm.MaxLabel)]
}
