package helper

import (
	"bytes"
	"io"
)

// crashFilter forwards a helper's error output line by line, and discards everything from the start of a crash dump.
// For a crash in C code, the runtime prints registers and arguments even with GOTRACEBACK=none, and they may contain
// secrets.
type crashFilter struct {
	to         io.Writer
	line       []byte
	discarding bool
}

// maxLineLength is the length at which crashFilter processes a line without waiting for its end.
const maxLineLength = 4096

// crashDumpPrefixes identifies the lines with which a crash dump can start.
var crashDumpPrefixes = [][]byte{[]byte("PC="), []byte("[signal "), []byte("goroutine "), []byte("runtime stack:")}

// flush completes and filters a last line that has no trailing newline.
func (d *crashFilter) flush() {
	if len(d.line) > 0 {
		_, _ = d.Write([]byte{'\n'}) // there is nowhere to report a failure of the error output
	}
}

func (d *crashFilter) Write(p []byte) (int, error) {
	for _, b := range p {
		if d.discarding {
			break
		}
		d.line = append(d.line, b)
		if b != '\n' && len(d.line) < maxLineLength {
			continue
		}
		for _, start := range crashDumpPrefixes {
			d.discarding = d.discarding || bytes.HasPrefix(d.line, start)
		}
		if !d.discarding {
			if _, err := d.to.Write(d.line); err != nil {
				return 0, err
			}
		}
		d.line = d.line[:0]
	}
	return len(p), nil
}
