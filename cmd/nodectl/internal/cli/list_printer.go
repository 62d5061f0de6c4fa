package cli

import (
	"bytes"
	"fmt"
	"io"
)

// ListPrinter prints a list page by page, so that the decoded list need not fit in memory. Its JSON output is the same
// as that of [App.PrintResult] for an object that contains the list and an optional field "next".
type ListPrinter struct {
	app        *App
	field      string     // the name of the list in JSON
	pageCount  int        // the number of pages added so far
	entryCount int        // the number of entries printed as JSON so far
	pipeTable  *longTable // buffers the rows; nil for JSON and on a terminal
}

// NewListPrinter returns a printer for a list with the given JSON field name. It prints nothing yet.
func (a *App) NewListPrinter(field string) *ListPrinter {
	l := &ListPrinter{app: a, field: field}
	if _, terminal := terminalWidth(a.Out); !terminal && a.Output != "json" {
		l.pipeTable = newLongTable()
	}
	return l
}

// AddPage adds a page of entries. JSON is printed immediately, and so is a table on a terminal, where each page has its
// own headings. In a pipe, all pages form one table, which [ListPrinter.Finish] prints.
func AddPage[T any](l *ListPrinter, entries []T, headings []any, row func(io.Writer, T)) error {
	l.pageCount++
	if l.app.Output == "json" {
		return printJSONPage(l, entries)
	}
	render := func(w io.Writer) {
		if l.pageCount == 1 || l.pipeTable == nil {
			Header(w, headings...)
		}
		for _, entry := range entries {
			row(w, entry)
		}
	}
	if l.pipeTable != nil {
		return l.pipeTable.add(render)
	}
	return l.app.PrintTable(l.app.Out, render)
}

// printJSONPage prints entries as elements of the JSON list, indented to their depth in the enclosing object. The first
// page opens that object, and [ListPrinter.Finish] closes it.
func printJSONPage[T any](l *ListPrinter, entries []T) error {
	var out, encoded bytes.Buffer
	if l.pageCount == 1 {
		fmt.Fprintf(&out, "{\n  %q: [", l.field)
	}
	for _, entry := range entries {
		l.entryCount++
		if l.entryCount > 1 {
			out.WriteByte(',')
		}
		encoded.Reset()
		encoded.WriteByte('\n')
		if err := writeJSON(&encoded, entry, "  "); err != nil {
			return err
		}
		out.Write(bytes.ReplaceAll(bytes.TrimRight(encoded.Bytes(), "\n"), []byte("\n"), []byte("\n    ")))
	}
	_, err := out.WriteTo(l.app.Out)
	return err
}

// Finish completes the output. At least one page must have been added. next is the cursor from which the listing can be
// continued, or "" if it is complete.
func (l *ListPrinter) Finish(next string) error {
	if l.pipeTable != nil {
		return l.pipeTable.print(l.app.Out)
	}
	if l.app.Output != "json" {
		return nil
	}
	var out bytes.Buffer
	if l.entryCount > 0 {
		out.WriteString("\n  ")
	}
	if next == "" {
		out.WriteString("]\n")
	} else {
		out.WriteString("],\n  \"next\": ")
		if err := writeJSON(&out, next, singleLine); err != nil {
			return err
		}
	}
	out.WriteString("}\n")
	_, err := out.WriteTo(l.app.Out)
	return err
}
