package certcmd

import (
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
)

func TestInapplicableFlagsAreReportedInOrder(t *testing.T) {
	c := &cobra.Command{}
	for _, name := range []string{"merge", "issuer", "from"} {
		c.Flags().Bool(name, false, "")
	}
	if err := c.ParseFlags([]string{"--merge", "--issuer", "--from"}); err != nil {
		t.Fatal(err)
	}
	var f signFlags
	f.self, f.validFor, f.out = true, time.Hour, "-"
	for range 50 {
		if err := f.validate(c); err == nil || !strings.Contains(err.Error(), "--from") {
			t.Fatalf("got %v, want an error about --from", err)
		}
	}
}
