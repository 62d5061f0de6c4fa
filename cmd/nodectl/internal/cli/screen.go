package cli

import "io"

// IsScreen reports whether w, the writer that [App.PrintTable] passed to its render function, writes to a terminal.
func IsScreen(w io.Writer) bool {
	_, ok := w.(*screen)
	return ok
}

// IsBrief reports whether w may omit routine details, because it writes to a terminal and the output is not wide.
func IsBrief(w io.Writer) bool {
	s, ok := w.(*screen)
	return ok && !s.wide
}
