package proctest

import (
	"io"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

// CheckTable checks a table that show prints. In a pipe it must have the words of piped. On terminals of several
// widths it must fit, and have all of shown and none of hidden.
func CheckTable(t testing.TB, show func(io.Writer), piped string, shown, hidden []string) {
	t.Helper()
	var out strings.Builder
	(&cli.App{Streams: cli.Streams{Out: &out}}).PrintResult(nil, show)
	if strings.Join(strings.Fields(out.String()), " ") != piped {
		t.Errorf("in a pipe:\n%s", &out)
	}
	for _, width := range []uint16{60, 80, 120} {
		text := OnTerminal(t, width, show)
		for line := range strings.Lines(text) {
			if len(line)-1 > int(width) {
				t.Errorf("wider than %d columns: %s", width, line)
			}
		}
		for _, word := range slices.Concat(shown, hidden) {
			if strings.Contains(text, word) != slices.Contains(shown, word) {
				t.Fatalf("at %d columns, want %q and not %q:\n%s", width, shown, hidden, text)
			}
		}
	}
}

// OnTerminal returns what a real terminal of this width shows, on stdout and stderr.
func OnTerminal(t testing.TB, width uint16, show func(io.Writer)) string {
	t.Helper()
	screen, terminal := OpenTerminal(t)
	if err := unix.IoctlSetWinsize(int(screen.Fd()), unix.TIOCSWINSZ, &unix.Winsize{Row: 24, Col: width}); err != nil {
		t.Fatal(err)
	}
	go func() {
		defer terminal.Close()
		(&cli.App{Streams: cli.Streams{Out: terminal, Err: terminal}}).PrintResult(nil, show)
	}()
	text, _ := io.ReadAll(screen) // it ends with EIO
	return strings.ReplaceAll(string(text), "\r", "")
}
