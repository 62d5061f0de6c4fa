package cli

import (
	"io"
	"testing"

	"github.com/spf13/cobra"
)

func TestNotLostFlagAppendsTheMarker(t *testing.T) {
	for _, test := range []struct {
		args []string
		want string // "" if the command must not run
	}{
		{[]string{"--reason", " as typed "}, " as typed "},
		{[]string{"--not-lost", "A"}, "[device A is not lost]"},
		{[]string{"--not-lost", "A", "--reason", "[outage accepted]", "--not-lost", "B"},
			"[outage accepted] [device A is not lost] [device B is not lost]"},
		{[]string{"--not-lost", "A", "--reason", "[device A is not lost] racked"}, "[device A is not lost] racked"},
		{[]string{"--reason", "racked", "--not-lost", "[device A is not lost]"}, ""},
		{[]string{"--reason", "racked", "--not-lost", ""}, ""},
	} {
		var reason, got string
		c := &cobra.Command{RunE: func(*cobra.Command, []string) error { got = reason; return nil }}
		c.Flags().StringVar(&reason, "reason", "", "")
		AddNotLostFlag(c)
		c.SetArgs(test.args)
		c.SetOut(io.Discard)
		c.SetErr(io.Discard)
		if err := c.Execute(); got != test.want || (err != nil) != (test.want == "") {
			t.Errorf("%q: the reason is %q, want %q; error: %v", test.args, got, test.want, err)
		}
	}
}
