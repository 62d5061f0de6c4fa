package helper

import (
	"bytes"
	"io"
)

// crashFilter passes on whole lines of a helper's error output, until the runtime describes
// a crash. For a crash in C code the runtime writes registers and arguments, even with
// GOTRACEBACK=none.
type crashFilter struct {
	to         io.Writer
	line       []byte
	discarding bool
}

// crashDumpPrefixes are the beginnings of lines after which values follow.
var crashDumpPrefixes = [][]byte{[]byte("PC="), []byte("[signal "), []byte("goroutine "), []byte("runtime stack:")}

func (d *crashFilter) Write(p []byte) (int, error) {
	for _, b := range p {
		if d.discarding {
			break
		}
		if d.line = append(d.line, b); b != '\n' && len(d.line) < 4096 {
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
