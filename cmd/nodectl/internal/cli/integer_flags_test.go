package cli

import (
	"testing"

	"github.com/spf13/cobra"
)

func TestIntegerFlagsAreDecimal(t *testing.T) {
	root, verb := &cobra.Command{Use: "root"}, &cobra.Command{Use: "verb"}
	root.AddCommand(verb)
	number := verb.Flags().Int("number", 0, "")
	requireDecimalFlags(root)
	for text, want := range map[string]int{"010": 10, "08": 8, "0": 0, "000": 0, "-010": -10, "7": 7} {
		if err := verb.Flags().Set("number", text); err != nil || *number != want {
			t.Errorf("%q: got %d and %v, want %d", text, *number, err, want)
		}
	}
	for _, text := range []string{"0x10", "0b1", "1_000", "1.0", ""} {
		if err := verb.Flags().Set("number", text); err == nil {
			t.Errorf("%q was read as %d", text, *number)
		}
	}
}
