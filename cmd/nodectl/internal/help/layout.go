package help

import (
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"
)

// Width is the number of columns that help fits into.
const Width = 80

// block is a part of a text: a paragraph, an entry of a list, or a row of a table.
type block struct {
	lead string // what stands before the text of an entry or a row, with its blanks
	text string // without line breaks
	gap  bool   // an empty line stands before it
}

var (
	entry = regexp.MustCompile(`^ *(?:\d+\.|-) +`)
	row   = regexp.MustCompile(`^ +(?:\S+(?: \S+)*  +)?`)
)

// blocks takes a text apart. Lines without indentation that follow each other are one
// paragraph. A line that is indented as far as the text of the entry above it continues that.
func blocks(text string) []block {
	var all []block
	gap, open := false, false
	for line := range strings.Lines(strings.Trim(text, "\n")) {
		line = strings.ReplaceAll(strings.TrimRight(line, " \n"), "\t", "    ")
		lead := entry.FindString(line)
		if lead == "" {
			lead = row.FindString(line)
		}
		switch {
		case line == "":
			gap, open = len(all) > 0, false
			continue
		case open && lead == strings.Repeat(" ", len(all[len(all)-1].lead)):
			all[len(all)-1].text += " " + line[len(lead):]
		default:
			all = append(all, block{lead, line[len(lead):], gap})
		}
		last := all[len(all)-1].lead
		gap, open = false, last == "" || entry.MatchString(last)
	}
	return all
}

// fill breaks a text between words, so that it fits into Width. The first line begins with
// first, the others with as many blanks.
func fill(first, text string) string {
	return join(first, strings.Repeat(" ", utf8.RuneCountInString(first)), strings.Fields(text), "")
}

// join makes lines of words. Every line but the last ends with more.
func join(first, other string, words []string, more string) string {
	var out strings.Builder
	out.WriteString(first)
	at, empty := utf8.RuneCountInString(first), true
	for i, word := range words {
		space := Width - at
		if i < len(words)-1 {
			space -= len(more)
		}
		if !empty && 1+utf8.RuneCountInString(word) > space {
			out.WriteString(more + "\n" + other)
			at, empty = utf8.RuneCountInString(other), true
		}
		if !empty {
			out.WriteByte(' ')
			at++
		}
		out.WriteString(word)
		at, empty = at+utf8.RuneCountInString(word), false
	}
	return out.String()
}

// example breaks the command lines of an example as a shell reads them. A comment that does not
// fit behind its command stands above it.
func example(text string) string {
	var lines []string
	for line := range strings.Lines(strings.Trim(text, "\n")) {
		line = strings.TrimRight(line, " \n")
		if utf8.RuneCountInString(line) > Width {
			bare := strings.TrimLeft(line, " ")
			indent := line[:len(line)-len(bare)]
			command, comment, found := strings.Cut(bare, "  # ")
			if found {
				lines = append(lines, fill(indent+"# ", comment))
			}
			line = join(indent, indent+"    ", arguments(command), ` \`)
		}
		lines = append(lines, line)
	}
	return strings.Join(lines, "\n")
}

// word is an argument of a shell: blanks between quotes belong to it.
var word = regexp.MustCompile(`(?:"[^"]*"|'[^']*'|[^\s"'])+`)

// arguments splits a command line between its arguments. A flag and its value stay together.
func arguments(line string) []string {
	var all []string
	for _, next := range word.FindAllString(line, -1) {
		last := len(all) - 1
		if last >= 0 && strings.HasPrefix(all[last], "-") && !strings.Contains(all[last], " ") && !slices.Contains([]string{"-", "|", ">"}, next[:1]) {
			all[last] += " " + next
			continue
		}
		all = append(all, next)
	}
	return all
}
