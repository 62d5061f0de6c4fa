package cli

import (
	"cmp"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/term"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// A command prints a table by passing [App.PrintTable] a function that calls [Header] and [Row]. That function's
// writer is a *screen, which collects the cells so that they can be aligned, and fitted to the width of a terminal.
// The function cannot tell whether the output goes to a terminal, so its words and rows are the same everywhere.

// Column describes a column of a table, and how a narrow terminal may shorten it.
type Column struct {
	Name string // the heading
	// ID allows hexadecimal IDs to be shortened with [words.ShortID]. It must not be set if a command accepts
	// these IDs only in full.
	ID bool
	// Optional is 0 for a required column. A positive value allows the column to be omitted on a narrow terminal, and
	// is its rank: columns with lower values are allotted space first.
	Optional int
}

// IsBrief reports whether the render function that received w from [App.PrintTable] may omit routine details, because
// the output is not wide.
func IsBrief(w io.Writer) bool {
	s, ok := w.(*screen)
	return ok && !s.wide
}

// Header starts a table, which ends at an empty line. Each heading is either a [Column] or a column's name.
func Header(w io.Writer, headings ...any) {
	columns, names := make([]Column, len(headings)), make([]any, len(headings))
	for i, heading := range headings {
		column, ok := heading.(Column)
		if !ok {
			column.Name = fmt.Sprint(heading)
		}
		names[i] = column.Name
		column.Name = api.OneLine(column.Name)
		columns[i] = column
	}
	if s, ok := w.(*screen); ok {
		s.tables = append(s.tables, &table{columns: columns, hasHeader: true})
		return
	}
	Row(w, names...)
}

// Row prints one line of a table, or a label and its value. Control characters in the cells do not reach the
// terminal. If w is not from [App.PrintTable], the cells are separated by tabs.
func Row(w io.Writer, cells ...any) {
	texts := make([]string, len(cells))
	for i, cell := range cells {
		texts[i] = api.OneLine(fmt.Sprint(cell))
	}
	if s, ok := w.(*screen); ok {
		s.currentTable().add(texts)
		return
	}
	for i := range texts {
		texts[i] = cmp.Or(texts[i], "-")
	}
	fmt.Fprintln(w, strings.Join(texts, "\t"))
}

// Remark prints label and text below a row. On a terminal, the text is wrapped independently of the columns.
func Remark(w io.Writer, label, text string) {
	if s, ok := w.(*screen); ok {
		t := s.currentTable()
		t.rows = append(t.rows, row{label: label, text: api.OneLine(text)})
		return
	}
	fmt.Fprintln(w, label+api.OneLine(text))
}

// PrintTable prints the rows that render writes, in aligned columns. If out is a terminal, the rows are fitted to its
// width, except with --output wide.
func (a *App) PrintTable(out io.Writer, render func(w io.Writer)) error {
	width, isTerminal := terminalWidth(out)
	if !isTerminal {
		width = unlimitedWidth
	}
	return a.printFitted(out, width, render)
}

// printFitted implements [App.PrintTable]. If width is unlimitedWidth, it prints all columns in full.
func (a *App) printFitted(out io.Writer, width int, render func(w io.Writer)) error {
	s := screen{wide: a.Output == "wide"}
	render(&s)
	var page strings.Builder
	shortened := false
	for _, t := range s.tables {
		if s.wide || width == unlimitedWidth {
			t.write(&page, t.allColumns(), unlimitedWidth)
			continue
		}
		tableShortened := t.writeFitted(&page, width)
		shortened = shortened || tableShortened
	}
	_, err := io.WriteString(out, page.String())
	if shortened {
		a.Infof("shortened to fit the terminal: -o wide shows everything")
	}
	return err
}

// Height returns how many lines the output of render takes on a terminal of the standard width.
func Height(render func(w io.Writer)) (lines int) {
	var s screen
	render(&s)
	var page strings.Builder
	for _, t := range s.tables {
		t.writeFitted(&page, HelpWidth)
	}
	for line := range strings.Lines(page.String()) {
		columns := displayWidth(strings.TrimSuffix(line, "\n"))
		lines += max(1, (columns+HelpWidth-1)/HelpWidth) // the terminal wraps a longer line
	}
	return lines
}

// terminalWidth returns the width of out in columns, and whether out is a terminal.
func terminalWidth(out io.Writer) (int, bool) {
	file, ok := out.(*os.File)
	if !ok {
		return 0, false
	}
	width, _, err := term.GetSize(int(file.Fd()))
	return cmp.Or(width, HelpWidth), err == nil // a serial line reports 0
}

// screen collects the output of a render function.
type screen struct {
	tables []*table
	wide   bool // --output wide
}

// currentTable returns the table that receives new rows, and creates it if there is none.
func (s *screen) currentTable() *table {
	if len(s.tables) == 0 {
		s.tables = append(s.tables, &table{})
	}
	return s.tables[len(s.tables)-1]
}

// Write adds free text between rows. The text is not wrapped, so that a command in it can be copied. Leading tabs
// become an indent, and a lone newline ends the current table.
func (s *screen) Write(text []byte) (int, error) {
	line := string(text)
	if rest := strings.TrimLeft(line, "\t"); rest != line {
		line = strings.Repeat(" ", columnGap) + rest
	}
	t := s.currentTable()
	t.rows = append(t.rows, row{text: line})
	if line == "\n" {
		s.tables = append(s.tables, &table{})
	}
	return len(text), nil
}

// table is a table with headings, or a list of labels and values.
type table struct {
	columns   []Column
	hasHeader bool
	rows      []row
}

// row holds either cells or, if cells is nil, free text.
type row struct {
	cells []string
	text  string
	label string // precedes the text of a [Remark]
}

// freeText returns the text of r, which is wrapped only if it has a label.
func (r row) freeText(width int) string {
	if r.label == "" {
		return r.text
	}
	return wrap(r.label, r.text, width)
}

func (t *table) add(cells []string) {
	for len(t.columns) < len(cells) {
		t.columns = append(t.columns, Column{})
	}
	t.rows = append(t.rows, row{cells: cells})
}

func (r row) cell(column int) string {
	if column < len(r.cells) {
		return r.cells[column]
	}
	return ""
}

// allColumns returns the indexes of all columns.
func (t *table) allColumns() []int {
	numbers := make([]int, len(t.columns))
	for i := range numbers {
		numbers[i] = i
	}
	return numbers
}

// writeFitted writes the table within width, and reports whether any information was omitted.
//
// A table without a header only has its last column wrapped. In other tables, a column that is empty in every row is
// hidden. If the rest is too wide, IDs are shortened, optional columns are omitted as needed, and the last column is
// wrapped. If the required columns before the last still do not fit, each row is written in full as a list.
func (t *table) writeFitted(page *strings.Builder, width int) (shortened bool) {
	nonEmpty := t.allColumns()
	if t.hasHeader && len(t.rows) > 0 {
		nonEmpty = slices.DeleteFunc(nonEmpty, func(c int) bool {
			return !slices.ContainsFunc(t.rows, func(r row) bool { return r.cell(c) != "" })
		})
	}
	if !t.hasHeader || totalWidth(t.widths(), nonEmpty) <= width {
		t.write(page, nonEmpty, width)
		return false
	}

	// Start with short IDs and only the required columns.
	short, shortened := t.withShortIDs()
	widths := short.widths()
	shown := slices.DeleteFunc(slices.Clone(nonEmpty), func(c int) bool { return t.columns[c].Optional > 0 })
	if len(shown) == 0 || totalWidth(widths, shown[:len(shown)-1]) > width {
		t.writeLists(page, nonEmpty, width)
		return false
	}

	// Add each optional column that fits, in order of priority.
	optional := slices.DeleteFunc(slices.Clone(nonEmpty), func(c int) bool { return t.columns[c].Optional == 0 })
	slices.SortStableFunc(optional, func(a, b int) int { return t.columns[a].Optional - t.columns[b].Optional })
	for _, c := range optional {
		candidate := append(slices.Clone(shown), c)
		slices.Sort(candidate)
		needed := totalWidth(widths, candidate)
		if last := candidate[len(candidate)-1]; t.columns[last].Optional == 0 {
			needed -= max(0, widths[last]-minWrapWidth) // a required last column may be wrapped to make space
		}
		if needed <= width {
			shown = candidate
		}
	}
	short.write(page, shown, width)
	return shortened || (len(shown) < len(nonEmpty) && len(t.rows) > 0)
}

// fullIDPattern matches a node ID, a ceremony ID, a fingerprint or a hash.
var fullIDPattern = regexp.MustCompile(`\b[0-9a-f]{32,}\b`)

// withShortIDs returns a copy of t in which the IDs in ID columns are shortened, and reports whether there were any.
func (t *table) withShortIDs() (short *table, shortened bool) {
	short = &table{columns: t.columns, hasHeader: t.hasHeader}
	for _, r := range t.rows {
		r.cells = slices.Clone(r.cells)
		for c, cell := range r.cells {
			if t.columns[c].ID && fullIDPattern.MatchString(cell) {
				r.cells[c], shortened = fullIDPattern.ReplaceAllStringFunc(cell, words.ShortID), true
			}
		}
		short.rows = append(short.rows, r)
	}
	return short, shortened
}

// widths returns the width of each column.
func (t *table) widths() []int {
	widths := make([]int, len(t.columns))
	for c, column := range t.columns {
		widths[c] = max(1, displayWidth(column.Name))
		for _, r := range t.rows {
			widths[c] = max(widths[c], displayWidth(r.cell(c)))
		}
	}
	return widths
}

// totalWidth returns the combined width of the given columns, including the gaps between them.
func totalWidth(widths, columns []int) int {
	sum := -columnGap
	for _, c := range columns {
		sum += columnGap + widths[c]
	}
	return sum
}

// write writes the given columns, and wraps the last one to fit within width. An empty cell is shown as "-".
func (t *table) write(page *strings.Builder, columns []int, width int) {
	widths, rows := t.widths(), t.rows
	if t.hasHeader {
		var head row
		for _, column := range t.columns {
			head.cells = append(head.cells, column.Name)
		}
		rows = append([]row{head}, rows...)
	}
	for _, r := range rows {
		if r.cells == nil || len(columns) == 0 {
			page.WriteString(r.freeText(width))
			continue
		}
		prefix := ""
		for _, c := range columns[:len(columns)-1] {
			cell := cmp.Or(r.cell(c), "-")
			prefix += cell + strings.Repeat(" ", widths[c]+columnGap-displayWidth(cell))
		}
		page.WriteString(wrap(prefix, cmp.Or(r.cell(columns[len(columns)-1]), "-"), width))
	}
}

// writeLists writes each row as a list of headings and values.
func (t *table) writeLists(page *strings.Builder, columns []int, width int) {
	for i, r := range t.rows {
		if r.cells == nil {
			page.WriteString(r.freeText(width))
			continue
		}
		if i > 0 {
			page.WriteString("\n")
		}
		var list table
		for _, c := range columns {
			list.add([]string{t.columns[c].Name, r.cell(c)})
		}
		list.write(page, list.allColumns(), width)
	}
}
