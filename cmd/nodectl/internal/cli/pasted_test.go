package cli

import (
	"os"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

// runPasted runs a command that opens the file named by --in, if there is one.
func runPasted(t *testing.T, args ...string) (code int, stderr string) {
	var output strings.Builder
	a := &App{Streams: Streams{Out: &output, Err: &output}, Getenv: func(string) string { return "" }}
	a.Commands = func(_ *App, root *cobra.Command) {
		c := &cobra.Command{Use: "try", Args: cobra.NoArgs}
		in := c.Flags().String("in", os.DevNull, "")
		c.Flags().String("reason", "", "")
		c.Flags().Bool("dry-run", false, "")
		c.RunE = func(*cobra.Command, []string) error { _, err := os.Stat(*in); return err }
		root.AddCommand(c)
	}
	code = a.Run(t.Context(), append([]string{"try"}, args...))
	return code, output.String()
}

func TestErrorNamesAPastedCharacter(t *testing.T) {
	for _, c := range []struct {
		arg, want string
		code      int
	}{
		{"--dry-run\r", "a carriage return (U+000D)", 2},
		{"\r", "a carriage return (U+000D)", 2}, // follows the backslash of a continued line
		{"--reason\u00a0tulipzebra", "a no-break space (U+00A0)", 2},
		{"--dry-run\u200b", "an invisible character (U+200B)", 2},
		{"\u2013dry-run", "a typographic dash (U+2013)", 2},
		{"-\u2014tulipzebra", "a typographic dash (U+2014)", 2},
		{"--dry\u2011run", "a typographic dash (U+2011)", 2},
		{"\u2018tulipzebra\u2019", "a curly quote (U+2018)", 2},
		{"--in=\u201cfile\u201d", "a curly quote (U+201C)", 1},
	} {
		code, stderr := runPasted(t, c.arg)
		if code != c.code || !strings.Contains(stderr, "hint: argument 2 contains "+c.want) || strings.Contains(stderr, "tulip") {
			t.Errorf("%q: exit code %d: %s", c.arg, code, stderr)
		}
	}
}

func TestIntendedCharactersAreNotReported(t *testing.T) {
	if code, stderr := runPasted(t, "--reason", "\u201cold\u201d\u00a0key\r"); code != 0 || stderr != "" {
		t.Errorf("a valid command exited with %d: %s", code, stderr)
	}
	for _, reason := range []string{"\u201cold\u201d\u00a0key \u2013 lost", "2019\u20132020", "Bob\u2019s"} {
		if _, stderr := runPasted(t, "--reason", reason, "--bogus"); !strings.Contains(stderr, "hint: see nodectl try") {
			t.Errorf("%q: %s", reason, stderr)
		}
	}
}
