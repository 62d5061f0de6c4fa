package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
)

func TestManualShowsValueNamesAndOnlyRealDefaults(t *testing.T) {
	dir, c := t.TempDir(), &cobra.Command{Use: "tool", Short: "Do it", Run: func(*cobra.Command, []string) {}}
	c.Flags().Duration("after", 0, "wait for `DURATION`")
	c.Flags().Duration("timeout", time.Hour, "give up")
	c.Flags().Bool("wait", false, "block")
	if err := WriteManual(dir, c, "1", time.Now()); err != nil {
		t.Fatal(err)
	}
	page, _ := os.ReadFile(filepath.Join(dir, "tool.1"))
	for text, want := range map[string]bool{
		`after\fP DURATION`: true, "(default 1h)": true, "tool [flags]": true, ".SH OPTIONS": true, "0s": false, "false": false,
	} {
		if strings.Contains(string(page), text) != want {
			t.Errorf("%q: want %v in\n%s", text, want, page)
		}
	}
}
