package cli

import (
	"bytes"
	"fmt"
	"io"
)

// ListPrinter prints a result that has a list part by part, so that the list need not fit into memory. In JSON
// the output is that of [App.PrintResult] for an object with the list and a field "next".
type ListPrinter struct {
	app     *App
	field   string
	pages   int
	entries int
	piped   *longTable // nil for JSON, and on a terminal
}

// NewListPrinter begins a result whose list has this name in JSON. It prints nothing yet.
func (a *App) NewListPrinter(field string) *ListPrinter {
	l := &ListPrinter{app: a, field: field}
	if _, terminal := terminalWidth(a.Out); !terminal && a.Output != "json" {
		l.piped = newLongTable()
	}
	return l
}

// AddPage adds further entries. JSON is printed at once, and so is a table on a terminal, where each part has its own
// headings. In a pipe all parts are one table, which [List.Finish] prints.
func AddPage[T any](l *ListPrinter, entries []T, headings []any, row func(io.Writer, T)) error {
	a := l.app
	if l.pages++; a.Output != "json" {
		render := func(w io.Writer) {
			if l.pages == 1 || l.piped == nil {
				Header(w, headings...)
			}
			for _, entry := range entries {
				row(w, entry)
			}
		}
		if l.piped != nil {
			return l.piped.add(render)
		}
		return a.PrintTable(a.Out, render)
	}
	var out, encoded bytes.Buffer
	if l.pages == 1 {
		fmt.Fprintf(&out, "{\n  %q: [", l.field)
	}
	for _, entry := range entries {
		if l.entries++; l.entries > 1 {
			out.WriteByte(',')
		}
		encoded.Reset()
		encoded.WriteByte('\n')
		if err := writeJSON(&encoded, entry, "  "); err != nil {
			return err
		}
		out.Write(bytes.ReplaceAll(bytes.TrimRight(encoded.Bytes(), "\n"), []byte("\n"), []byte("\n    ")))
	}
	_, err := out.WriteTo(a.Out)
	return err
}

// Finish ends the result, after one part at least. next is where a further list would begin, or empty.
func (l *ListPrinter) Finish(next string) error {
	if l.piped != nil {
		return l.piped.print(l.app.Out)
	}
	if l.app.Output != "json" {
		return nil
	}
	var out bytes.Buffer
	if l.entries > 0 {
		out.WriteString("\n  ")
	}
	if next == "" {
		out.WriteString("]\n")
	} else {
		out.WriteString("],\n  \"next\": ")
		if err := writeJSON(&out, next, ""); err != nil {
			return err
		}
	}
	out.WriteString("}\n")
	_, err := out.WriteTo(l.app.Out)
	return err
}
