package main

import (
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
)

const emptyFlagsFile = "testdata/empty_flags.list"

// Every flag either rejects an empty value while it is parsed, or is listed in emptyFlagsFile.
func TestEveryFlagDecidesOnEmptyValues(t *testing.T) {
	content, err := os.ReadFile(emptyFlagsFile)
	if err != nil {
		t.Fatal(err)
	}
	used := map[string]bool{} // has a key "COMMAND --FLAG" for each entry of the list
	for line := range strings.Lines(string(content)) {
		if flag, commands, found := strings.Cut(strings.TrimSpace(line), ": "); found && line[0] != '#' {
			for command := range strings.SplitSeq(commands, ", ") {
				used[command+" "+flag] = false
			}
		}
	}

	eachCommand(func(c *cobra.Command) {
		hasSettings := c.Flags().Lookup("audit-required") != nil
		c.LocalFlags().VisitAll(func(f *pflag.Flag) {
			isSetting := hasSettings && slices.ContainsFunc(new(settings.Config).Settings(),
				func(s settings.Setting) bool { return s.Name == f.Name })
			if isSetting || f.Value.Set("") != nil { // TestBlankSettingsAreRejected covers the settings
				return
			}
			own := strings.TrimPrefix(c.CommandPath(), "nodectl ") + " --" + f.Name
			for _, entry := range []string{own, "* --" + f.Name} {
				if _, listed := used[entry]; listed {
					used[entry] = true
					return
				}
			}
			t.Errorf("%s accepts an empty value: call cli.RejectEmpty if that lifts a restriction or skips a check, "+
				"and otherwise list the flag in %s", own, emptyFlagsFile)
		})
	})
	for _, entry := range slices.Sorted(maps.Keys(used)) {
		if !used[entry] {
			t.Errorf("remove %s from %s: no such flag accepts an empty value", entry, emptyFlagsFile)
		}
	}
}
