package cli

import (
	"math"
	"strings"
	"unicode"
)

const (
	gap       = 2  // blanks between two columns
	narrowest = 20 // a text is not broken into lines that are narrower than this
	unlimited = math.MaxInt32
)

// wrap returns lead and text as lines of at most width columns. The text is broken between words,
// and its lines begin below each other. If lead leaves too little room, the text begins in the next
// line. A word is never broken: it moves to the left, and if it is too long even so, the terminal
// breaks it, and it can still be copied.
func wrap(lead, text string, width int) string {
	indent := widthOf(lead)
	if lead == "" || indent+widthOf(text) <= width {
		return lead + text + "\n"
	}
	var lines strings.Builder
	line, blank := lead, ""
	next := func(indent int) {
		lines.WriteString(strings.TrimRight(line, " ") + "\n")
		line, blank = strings.Repeat(" ", indent), ""
	}
	if width-indent < narrowest {
		indent = 2 * gap
		next(max(gap, min(indent, width-widthOf(text))))
	}
	for _, word := range unbroken(text) {
		if size := widthOf(word); widthOf(line+blank)+size > width && strings.TrimSpace(line) != "" {
			next(max(gap, min(indent, width-size)))
		}
		line, blank = line+blank+word, " "
	}
	next(0)
	return lines.String()
}

// unbroken splits a text into words. A nodectl command, up to the next punctuation, is one word:
// a part of it that is pasted alone might do something else.
func unbroken(text string) (parts []string) {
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

// widthOf returns how many columns of a terminal a text takes.
func widthOf(text string) (width int) {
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
