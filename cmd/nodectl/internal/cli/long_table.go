package cli

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"strings"
	"unicode/utf8"
)

// longTable aligns a table as [App.PrintTable] does in a pipe, but uses much less memory, because it compresses the
// rows until the column widths are known. It needs no temporary file, so it also works on a read-only file system.
type longTable struct {
	widths     []int
	compressed bytes.Buffer
	compressor *gzip.Writer
}

func newLongTable() *longTable {
	t := new(longTable)
	t.compressor = gzip.NewWriter(&t.compressed)
	return t
}

// add appends the rows that render writes with [Header] and [Row].
func (t *longTable) add(render func(io.Writer)) error {
	var part strings.Builder
	render(&part)
	for line := range strings.Lines(part.String()) {
		for column, cell := range strings.Split(line, "\t") {
			if column == len(t.widths) {
				t.widths = append(t.widths, 0)
			}
			t.widths[column] = max(t.widths[column], utf8.RuneCountInString(cell))
		}
	}
	_, err := io.WriteString(t.compressor, part.String())
	return err
}

// print writes the aligned table to out. The table cannot be used afterwards.
func (t *longTable) print(out io.Writer) error {
	if err := t.compressor.Close(); err != nil {
		return err
	}
	rows, err := gzip.NewReader(&t.compressed)
	if err != nil {
		return err
	}
	lines, w := bufio.NewReader(rows), bufio.NewWriter(out)
	for {
		line, err := lines.ReadString('\n')
		if errors.Is(err, io.EOF) {
			return w.Flush()
		} else if err != nil {
			return err
		}
		cells := strings.Split(line, "\t")
		last := len(cells) - 1
		for column, cell := range cells[:last] {
			fmt.Fprintf(w, "%-*s", t.widths[column]+columnGap, cell)
		}
		if _, err := w.WriteString(cells[last]); err != nil {
			return err
		}
	}
}
