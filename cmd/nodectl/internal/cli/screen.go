package cli

import "io"

// IsScreen reports whether w, the writer that [App.PrintTable] passed to its render function, writes to a terminal.
func IsScreen(w io.Writer) bool {
	_, ok := w.(*screen)
	return ok
}
