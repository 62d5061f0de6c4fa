package cli

import (
	"math"
	"strings"
	"unicode"
)

const (
	columnGap      = 2  // blanks between two columns
	minWrapWidth   = 20 // a text is not broken into lines that are narrower than this
	unlimitedWidth = math.MaxInt32
)

// wrap returns lead and text as lines of at most width columns. The text is broken between words,
// and its lines begin below each other. If lead leaves too little room, the text begins in the next
// line. A word is never broken: it moves to the left, and if it is too long even so, the terminal
// breaks it, and it can still be copied.
func wrap(prefix, text string, width int) string {
	indent := displayWidth(prefix)
	if prefix == "" || indent+displayWidth(text) <= width {
		return prefix + text + "\n"
	}
	var lines strings.Builder
	line, separator := prefix, ""
	breakLine := func(indent int) {
		lines.WriteString(strings.TrimRight(line, " ") + "\n")
		line, separator = strings.Repeat(" ", indent), ""
	}
	if width-indent < minWrapWidth {
		indent = 2 * columnGap
		breakLine(max(columnGap, min(indent, width-displayWidth(text))))
	}
	for _, word := range splitWords(text) {
		if size := displayWidth(word); displayWidth(line+separator)+size > width && strings.TrimSpace(line) != "" {
			breakLine(max(columnGap, min(indent, width-size)))
		}
		line, separator = line+separator+word, " "
	}
	breakLine(0)
	return lines.String()
}

// splitWords splits a text into words. A nodectl command, up to the next punctuation, is one word:
// a part of it that is pasted alone might do something else.
func splitWords(text string) (parts []string) {
	inCommand := false
	for _, word := range strings.FieldsFunc(text, looksBlank) {
		if inCommand {
			parts[len(parts)-1] += " " + word
		} else {
			parts = append(parts, word)
		}
		inCommand = (inCommand || word == "nodectl") && !strings.ContainsAny(word[len(word)-1:], ".,;:")
	}
	return parts
}

// looksBlank also has the characters that are drawn as blanks without being any. A word that is padded with
// them moves to the left, where it could imitate a label and its value.
func looksBlank(r rune) bool {
	return unicode.IsSpace(r) || strings.ContainsRune("\u115f\u1160\u2800\u3164\uffa0", r)
}

// displayWidth returns how many columns of a terminal a text takes.
func displayWidth(text string) (width int) {
	for _, r := range text {
		switch {
		case r < 0x300:
			width++
		case unicode.In(r, unicode.Mn, unicode.Me):
		case r >= 0x1f300, r >= 0x3000 && r <= 0x30ff, r >= 0xff01 && r <= 0xff60, unicode.In(r, unicode.Han, unicode.Hangul): // emoji and East Asian scripts
			width += 2
		default:
			width++
		}
	}
	return width
}
