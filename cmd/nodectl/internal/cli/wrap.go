package cli

import (
	"math"
	"strings"
	"unicode"
)

const (
	columnGap      = 2  // the number of spaces between two columns
	minWrapWidth   = 20 // the narrowest column in which text is wrapped
	unlimitedWidth = math.MaxInt32
)

// wrap returns prefix followed by text, which is wrapped between words to width columns. Continuation lines are aligned
// with the start of text. If prefix leaves too little space, text starts on the next line. If prefix is empty, text is
// not wrapped.
//
// A word is never split, so that it can be copied. A long word is indented less, and if it still does not fit, the
// terminal wraps it.
func wrap(prefix, text string, width int) string {
	indent := displayWidth(prefix)
	if prefix == "" || indent+displayWidth(text) <= width {
		return prefix + text + "\n"
	}
	var lines strings.Builder
	line, separator := prefix, ""
	flushLine := func() { lines.WriteString(strings.TrimRight(line, " ") + "\n") }
	// breakBefore starts a new line. If next would not fit, the line is indented less, but by at least columnGap.
	breakBefore := func(next string) {
		flushLine()
		spaces := max(columnGap, min(indent, width-displayWidth(next)))
		line, separator = strings.Repeat(" ", spaces), ""
	}
	if width-indent < minWrapWidth {
		indent = 2 * columnGap
		breakBefore(text)
	}
	for _, word := range splitWords(text) {
		overflows := displayWidth(line+separator)+displayWidth(word) > width
		if overflows && strings.TrimSpace(line) != "" {
			breakBefore(word)
		}
		line += separator + word
		separator = " "
	}
	flushLine()
	return lines.String()
}

// splitWords splits text into the units that wrap keeps on one line. A command, up to the next punctuation
// mark, is one unit, because a fragment that is pasted on its own might do something different.
func splitWords(text string) (parts []string) {
	inCommand := false
	for _, word := range strings.FieldsFunc(text, looksBlank) {
		if inCommand {
			parts[len(parts)-1] += " " + word
		} else {
			parts = append(parts, word)
		}
		endsClause := strings.ContainsAny(word[len(word)-1:], ".,;:")
		inCommand = (inCommand || word == "nodectl" || word == "systemctl" || word == "journalctl") && !endsClause
	}
	return parts
}

// looksBlank reports whether r is white space, or is displayed like it: a Hangul filler or the blank Braille pattern.
//
// The text may come from an attacker, who could otherwise use these characters to make several words count as one long
// word. wrap would indent that word less, into the column of labels, where it could pass for a row of its own.
func looksBlank(r rune) bool {
	return unicode.IsSpace(r) || strings.ContainsRune("\u115f\u1160\u2800\u3164\uffa0", r)
}

// displayWidth estimates how many terminal columns text occupies.
func displayWidth(text string) (width int) {
	for _, r := range text {
		switch {
		case r < 0x300: // there are no combining or wide characters below U+0300
			width++
		case unicode.In(r, unicode.Mn, unicode.Me): // combining marks have no width
		case r >= 0x1f300, // emoji
			r >= 0x3000 && r <= 0x30ff, // CJK punctuation and kana
			r >= 0xff01 && r <= 0xff60, // full-width forms
			unicode.In(r, unicode.Han, unicode.Hangul):
			width += 2
		default:
			width++
		}
	}
	return width
}
