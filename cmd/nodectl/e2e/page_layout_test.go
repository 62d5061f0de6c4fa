package e2e

import (
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// pageColumns is the width of the terminals whose output the pages show.
const pageColumns = 80

// minWrapWidth is the narrowest column in which nodectl wraps text.
const minWrapWidth = 20

// omission stands for lines that a page does not show.
const omission = "..."

var (
	// finalProgress matches the only progress line that pages show, the one that reports the success of a ceremony.
	finalProgress = regexp.MustCompile(`(?m)^.*\x1b\[K([\w-]+: success)$`)
	// transient matches output that depends on timing or on the machine, or that only the tests cause.
	transient = regexp.MustCompile(strings.Join([]string{
		`(?m)^.*\x1b\[K.*\n?`,   // a progress line, which a fast command may never print
		`systemctl .*\? \n`,     // see ask_systemd
		`only \S+ knows this\n`, // a passphrase that the test typed before the command had turned the echo off
		`warning: this machine's clock is not synchronised.*\n`,
		`note: node \S+ has had no contact with a quorum.*\n`, // the node was starting, or the machine stalled
		`note: no status has been reported yet.*\n`,
		`note: the cluster file was left unchanged, because the responding nodes have an older list.*\n`,
		`\^C`,
	}, "|"))
	terminalControl = regexp.MustCompile(`\x1b\[[0-9;?]*[A-Za-z]|\r`)
	// paddedCell matches a cell of a table with its padding, which the last cell of a row does not have.
	paddedCell = regexp.MustCompile(`^ *\S.*?  +`)
	// remarkLabel matches the label of a [cli.Remark].
	remarkLabel = regexp.MustCompile(`^  [a-z][a-z ]*: `)
	// blankCell matches the start of a row that has no label, because it belongs to the row above.
	blankCell = regexp.MustCompile(`^ {4,}`)
	// rowByID matches the rows of the lists that nodectl sorts by fingerprint or ID, and so in a random order.
	rowByID = regexp.MustCompile(`^ *(operator|member) +[\w-]+(?:, key\b| +[0-9a-f]{12}|$)`)
	// unbreakable matches the text that nodectl would not wrap: a command, or else one word.
	unbreakable = regexp.MustCompile(`^(?:nodectl|systemctl|journalctl) .*|^\S+`)
	// wrappable matches a table's heading, or a row that ends in prose, in which nodectl could have made a line shorter.
	wrappable  = regexp.MustCompile(`^[A-Z /]+$|\S  +(?:\S+ ){3,}\S+$`)
	hasCommand = regexp.MustCompile(`(?:nodectl|systemctl|journalctl) `)
)

func columnsOf(text string) int { return utf8.RuneCountInString(text) }

// outputLine is a line of output as it was before nodectl wrapped it.
type outputLine struct {
	cells   []string // the cells before the last, with their padding, or the label of a remark
	text    string   // the rest, which is all of a line outside a table
	printed []string // the lines on the terminal
}

func (l outputLine) prefix() string { return strings.Join(l.cells, "") }
func (l outputLine) String() string { return l.prefix() + l.text }

// parseLine splits a line on the terminal into cells.
func parseLine(printed string) outputLine {
	printed = strings.TrimRight(printed, " ")
	l := outputLine{text: printed, printed: []string{printed}}
	for paddedCell.MatchString(l.text) {
		cell := paddedCell.FindString(l.text)
		l.cells, l.text = append(l.cells, cell), l.text[len(cell):]
	}
	if label := remarkLabel.FindString(l.text) + blankCell.FindString(l.text); l.cells == nil && label != "" {
		l.cells, l.text = []string{label}, l.text[len(label):]
	}
	return l
}

// appendContinuation appends next to l, and returns true, if nodectl has wrapped l there. It reverses the rules of wrap in package cli.
func (l *outputLine) appendContinuation(next string) bool {
	text := strings.TrimLeft(next, " ")
	indent := len(next) - len(text)
	if indent < 2 || text == "" || strings.Contains(text, "  ") || l.text == "" {
		return false
	}
	previous := columnsOf(l.printed[len(l.printed)-1])
	column := columnsOf(l.prefix())
	word := unbreakable.FindString(text)
	isAligned := indent == column && previous+1+columnsOf(word) > pageColumns
	// A long word is indented less than its column, so that it ends at the margin.
	isOutdented := word == text && indent == max(2, pageColumns-columnsOf(text))
	// If the last column is too narrow, its text is below the row.
	isBelow := indent == 4 && len(l.cells) > 1 && columnsOf(l.printed[0]) > pageColumns-minWrapWidth-2
	switch {
	case remarkLabel.MatchString(next), rowByID.MatchString(next) && strings.Contains(next, ", key"):
		return false
	case isOutdented && column == 0 && columnsOf(l.text) < pageColumns/2 && indent > 2:
		l.cells, l.text = []string{l.text + "  "}, text // the value did not fit beside its label
	case isAligned, isBelow, isOutdented && indent < column:
		l.text += " " + text
	default:
		return false
	}
	l.printed = append(l.printed, next)
	return true
}

// belongsTo reports whether l is indented to the last column of a labelled row.
func (l outputLine) belongsTo(row outputLine) bool {
	hasLabel := strings.TrimSpace(row.prefix()) != ""
	return hasLabel && len(blankCell.FindString(l.String())) >= columnsOf(row.prefix())
}

// parseOutput returns the lines that remain on a terminal, with wrapped lines joined.
func parseOutput(output string) (lines []outputLine) {
	output = finalProgress.ReplaceAllString(output, "$1")
	output = terminalControl.ReplaceAllString(transient.ReplaceAllString(output, ""), "")
	for printed := range strings.SplitSeq(strings.Trim(output, "\n"), "\n") {
		if len(lines) == 0 || !lines[len(lines)-1].appendContinuation(printed) {
			lines = append(lines, parseLine(printed))
		}
	}
	return lines
}

// sortByName sorts each list of operators or members by name.
func sortByName(lines []outputLine) {
	lists := make([]string, len(lines)) // for each line, the kind of list that it is in, if any
	inOperatorTable := false
	for i, l := range lines {
		inOperatorTable = inOperatorTable && len(l.cells) > 0
		if row := rowByID.FindStringSubmatch(l.String()); row != nil {
			lists[i] = row[1]
		} else if inOperatorTable {
			lists[i] = "table"
		}
		inOperatorTable = inOperatorTable || strings.Join(strings.Fields(l.String()), " ") == "NAME FINGERPRINT"
	}
	for start, end := 0, 0; start < len(lines); start = end {
		for end < len(lines) && lists[end] == lists[start] {
			end++
		}
		if lists[start] != "" {
			slices.SortFunc(lines[start:end], func(a, b outputLine) int { return strings.Compare(a.String(), b.String()) })
		}
	}
}

// selectLines returns the lines that the fence shows, with an omission for each gap. A line that is indented to the
// last column of the row above counts as a match if that row does. An empty line is shown only between two shown lines.
func (f outputFence) selectLines(lines []outputLine) (selected []outputLine, err error) {
	pattern, err := regexp.Compile(f.pattern)
	if err != nil {
		return nil, err
	}
	var empty []outputLine
	var row outputLine
	inGap, found := false, false
	for _, l := range lines {
		if l.String() == "" {
			empty = append(empty, l)
			continue
		}
		if !l.belongsTo(row) {
			row = l
		}
		matches := pattern.MatchString(l.String()) || pattern.MatchString(row.String())
		switch {
		case matches != f.except:
			if !inGap {
				selected = append(selected, empty...)
			}
			selected = append(selected, l)
			inGap, found = false, true
		case !inGap:
			selected = append(selected, parseLine(omission))
			inGap = true
		}
		empty = nil
	}
	if !found {
		return nil, errors.New("the marker selects no line of the output")
	}
	return selected, nil
}

// render returns the text that a fence shows for this output.
func (e *examples) render(t *testing.T, fence outputFence, output string) (string, error) {
	lines := parseOutput(output)
	sortByName(lines)
	e.restoreLocations(lines)
	lines, err := fence.selectLines(lines)
	if err != nil {
		return "", err
	}
	var page strings.Builder
	mayBeWide := strings.Contains(e.typed, "-o wide")
	for _, l := range lines {
		first := l.printed[0]
		isWide := columnsOf(first) > pageColumns && wrappable.MatchString(first) && !hasCommand.MatchString(first)
		if isWide && !mayBeWide {
			return "", fmt.Errorf("a table is wider than %d columns: set site.narrow before the command runs", pageColumns)
		}
		page.WriteString(l.layOut(t))
	}
	return e.replaceValues(fence.name, page.String()), nil
}

// restoreLocations replaces the test's paths and addresses with those of the page. Their lengths differ, so it pads
// the affected columns again. Rows belong to one table if their cells have the same widths.
func (e *examples) restoreLocations(lines []outputLine) {
	tables := map[string][]*outputLine{}
	var keys []string
	for i := range lines {
		var widths []int
		for _, cell := range lines[i].cells {
			widths = append(widths, columnsOf(cell))
		}
		key := fmt.Sprint(widths)
		if tables[key] == nil {
			keys = append(keys, key)
		}
		tables[key] = append(tables[key], &lines[i])
	}
	for _, key := range keys {
		rows := tables[key]
		for c := range rows[0].cells {
			var cells []string
			width, changed := 0, false
			for _, row := range rows {
				cell := e.replaceLocations(row.cells[c])
				changed = changed || cell != row.cells[c]
				cell = strings.TrimRight(cell, " ")
				cells, width = append(cells, cell), max(width, columnsOf(cell))
			}
			if changed {
				for i, row := range rows {
					row.cells[c] = fmt.Sprintf("%-*s  ", width, cells[i])
				}
			}
		}
		for _, row := range rows {
			row.text = e.replaceLocations(row.text)
		}
	}
}

// layOut returns the line as nodectl would print it. A line whose words have not changed keeps its original layout.
func (l outputLine) layOut(t *testing.T) string {
	printed := strings.Join(l.printed, "\n") + "\n"
	isUnchanged := slices.Equal(strings.Fields(printed), strings.Fields(l.String())) &&
		strings.HasPrefix(printed, strings.TrimRight(l.prefix(), " "))
	if isUnchanged && len(l.printed) > 1 {
		return printed
	}
	// Free text is never wrapped, so that a command in it can be copied.
	wasWrappable := len(l.cells) > 0 && (len(l.printed) > 1 || columnsOf(l.printed[0]) <= pageColumns)
	if !wasWrappable || columnsOf(l.String()) <= pageColumns {
		return l.String() + "\n"
	}
	return proctest.OnTerminal(t, pageColumns, func(w io.Writer) { cli.Remark(w, l.prefix(), l.text) })
}
