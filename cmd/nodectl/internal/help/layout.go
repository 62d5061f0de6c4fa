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
	prefix      string // what stands before the text of an entry or a row, with its blanks
	text        string // without line breaks
	blankBefore bool   // an empty line stands before it
}

var (
	listItemPrefix = regexp.MustCompile(`^ *(?:\d+\.|-) +`)
	tableRowPrefix = regexp.MustCompile(`^ +(?:\S+(?: \S+)*  +)?`)
)

// parseBlocks takes a text apart. Lines without indentation that follow each other are one
// paragraph. A line that is indented as far as the text of the entry above it continues that.
func parseBlocks(text string) []block {
	var all []block
	blankBefore, canContinue := false, false
	for line := range strings.Lines(strings.Trim(text, "\n")) {
		line = strings.ReplaceAll(strings.TrimRight(line, " \n"), "\t", "    ")
		prefix := listItemPrefix.FindString(line)
		if prefix == "" {
			prefix = tableRowPrefix.FindString(line)
		}
		switch {
		case line == "":
			blankBefore, canContinue = len(all) > 0, false
			continue
		case canContinue && prefix == strings.Repeat(" ", len(all[len(all)-1].prefix)):
			all[len(all)-1].text += " " + line[len(prefix):]
		default:
			all = append(all, block{prefix, line[len(prefix):], blankBefore})
		}
		last := all[len(all)-1].prefix
		blankBefore, canContinue = false, last == "" || listItemPrefix.MatchString(last)
	}
	return all
}

// wrapText breaks a text between words, so that it fits into Width. The first line begins with
// first, the others with as many blanks.
func wrapText(prefix, text string) string {
	return wrapWords(prefix, strings.Repeat(" ", utf8.RuneCountInString(prefix)), strings.Fields(text), "")
}

// wrapWords makes lines of words. Every line but the last ends with more.
func wrapWords(prefix, indent string, words []string, continuation string) string {
	var out strings.Builder
	out.WriteString(prefix)
	column, empty := utf8.RuneCountInString(prefix), true
	for i, word := range words {
		space := Width - column
		if i < len(words)-1 {
			space -= len(continuation)
		}
		if !empty && 1+utf8.RuneCountInString(word) > space {
			out.WriteString(continuation + "\n" + indent)
			column, empty = utf8.RuneCountInString(indent), true
		}
		if !empty {
			out.WriteByte(' ')
			column++
		}
		out.WriteString(word)
		column, empty = column+utf8.RuneCountInString(word), false
	}
	return out.String()
}

// wrapExample breaks the command lines of an example as a shell reads them. A comment that does not
// fit behind its command stands above it.
func wrapExample(text string) string {
	var lines []string
	for line := range strings.Lines(strings.Trim(text, "\n")) {
		line = strings.TrimRight(line, " \n")
		if utf8.RuneCountInString(line) > Width {
			bare := strings.TrimLeft(line, " ")
			indent := line[:len(line)-len(bare)]
			command, comment, found := strings.Cut(bare, "  # ")
			if found {
				lines = append(lines, wrapText(indent+"# ", comment))
			}
			line = wrapWords(indent, indent+"    ", splitArguments(command), ` \`)
		}
		lines = append(lines, line)
	}
	return strings.Join(lines, "\n")
}

// shellWord is an argument of a shell: blanks between quotes belong to it.
var shellWord = regexp.MustCompile(`(?:"[^"]*"|'[^']*'|[^\s"'])+`)

// splitArguments splits a command line between its arguments. A flag and its value stay together.
func splitArguments(line string) []string {
	var all []string
	for _, next := range shellWord.FindAllString(line, -1) {
		last := len(all) - 1
		if last >= 0 && strings.HasPrefix(all[last], "-") && !strings.Contains(all[last], " ") && !slices.Contains([]string{"-", "|", ">"}, next[:1]) {
			all[last] += " " + next
			continue
		}
		all = append(all, next)
	}
	return all
}
