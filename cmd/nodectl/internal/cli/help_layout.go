package cli

import (
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"
)

// HelpWidth is the column at which help text is wrapped.
const HelpWidth = 80

// A block is a paragraph, a list item or a table row in a command's description.
type block struct {
	prefix      string // the indentation and the list marker or first column; empty for a paragraph
	text        string // the remaining text, without line breaks
	blankBefore bool   // whether a blank line precedes the block
}

var (
	// listItemPrefix matches a marker such as "1." or "-", with the spaces around it.
	listItemPrefix = regexp.MustCompile(`^ *(?:\d+\.|-) +`)
	// tableRowPrefix matches indentation and an optional first column, which ends with two or more spaces.
	tableRowPrefix = regexp.MustCompile(`^ +(?:\S+(?: \S+)*  +)?`)
)

// parseBlocks splits text into blocks. Consecutive unindented lines form one paragraph. A line continues the list
// item above it if it is aligned with that item's text.
func parseBlocks(text string) []block {
	var all []block
	afterBlank := false
	for line := range strings.Lines(strings.Trim(text, "\n")) {
		line = strings.ReplaceAll(strings.TrimRight(line, " \n"), "\t", "    ")
		prefix := listItemPrefix.FindString(line)
		if prefix == "" {
			prefix = tableRowPrefix.FindString(line)
		}
		switch last := len(all) - 1; {
		case line == "":
		case last >= 0 && !afterBlank && all[last].isContinuedBy(prefix):
			all[last].text += " " + line[len(prefix):]
		default:
			all = append(all, block{prefix: prefix, text: line[len(prefix):], blankBefore: afterBlank && len(all) > 0})
		}
		afterBlank = line == ""
	}
	return all
}

// isContinuedBy reports whether a line directly below b that starts with prefix belongs to b. Only paragraphs and
// list items can span several lines.
func (b block) isContinuedBy(prefix string) bool {
	canSpanLines := b.prefix == "" || listItemPrefix.MatchString(b.prefix)
	return canSpanLines && prefix == strings.Repeat(" ", len(b.prefix))
}

// wrapText wraps text at HelpWidth. The first line starts with prefix, and the other lines are indented by its width.
func wrapText(prefix, text string) string {
	return wrapWords(prefix, strings.Repeat(" ", utf8.RuneCountInString(prefix)), strings.Fields(text), "")
}

// wrapWords joins words into lines that are wrapped at HelpWidth, without splitting a word. The first line starts with
// prefix and the others with indent. Every line but the last ends with continuation.
func wrapWords(prefix, indent string, words []string, continuation string) string {
	var out strings.Builder
	out.WriteString(prefix)
	column := utf8.RuneCountInString(prefix)
	for i, word := range words {
		available := HelpWidth - column
		if i < len(words)-1 {
			available -= len(continuation)
		}
		switch {
		case i == 0: // the first word follows the prefix, even if it is too long
		case 1+utf8.RuneCountInString(word) > available:
			out.WriteString(continuation + "\n" + indent)
			column = utf8.RuneCountInString(indent)
		default:
			out.WriteByte(' ')
			column++
		}
		out.WriteString(word)
		column += utf8.RuneCountInString(word)
	}
	return out.String()
}

// wrapExample wraps long command lines with backslashes, so that they can be pasted into a shell. The trailing
// comment of such a line moves above the command.
func wrapExample(text string) string {
	var lines []string
	for line := range strings.Lines(strings.Trim(text, "\n")) {
		line = strings.TrimRight(line, " \n")
		if utf8.RuneCountInString(line) > HelpWidth {
			bare := strings.TrimLeft(line, " ")
			indent := line[:len(line)-len(bare)]
			command, comment, found := strings.Cut(bare, "  # ")
			if found {
				lines = append(lines, wrapWords(indent+"# ", indent+"# ", strings.Fields(comment), ""))
			}
			line = wrapWords(indent, indent+"    ", splitArguments(command), ` \`)
		}
		lines = append(lines, line)
	}
	return strings.Join(lines, "\n")
}

// shellWord matches one shell argument, which may contain quoted spaces.
var shellWord = regexp.MustCompile(`(?:"[^"]*"|'[^']*'|[^\s"'])+`)

// splitArguments splits a command line into arguments, but returns a flag and its value as one element.
func splitArguments(line string) []string {
	var all []string
	for _, next := range shellWord.FindAllString(line, -1) {
		last := len(all) - 1
		followsBareFlag := last >= 0 && strings.HasPrefix(all[last], "-") && !strings.Contains(all[last], " ")
		// A word after a flag that has no value yet is that flag's value, unless it starts another flag, a pipe or
		// a redirection.
		if followsBareFlag && !slices.Contains([]string{"-", "|", ">"}, next[:1]) {
			all[last] += " " + next
			continue
		}
		all = append(all, next)
	}
	return all
}
