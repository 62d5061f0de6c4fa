package main

import (
	"fmt"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/help"
	"github.com/keycustodian/keycustodian/internal/dev/testpage"
)

func TestReferenceOfCommands(t *testing.T) {
	index := [][]string{{"command", "for"}}
	var sections strings.Builder
	eachCommand(func(c *cobra.Command) {
		if !c.HasParent() {
			fmt.Fprintf(&sections, "## Flags of all commands\n\n%s", flagTable(c))
			return
		}
		level, name := "###", strings.TrimPrefix(c.CommandPath(), "nodectl ")
		if c.Parent() == c.Root() {
			level = "##"
			index = append(index, []string{fmt.Sprintf("[`%s`](#%[1]s)", name), testpage.Text(c.Short)})
		}
		fmt.Fprintf(&sections, "%s %s\n\n`%s`: %s\n\n%s", level, name, strings.TrimSuffix(c.UseLine(), " [flags]"), testpage.Text(c.Short), flagTable(c))
	})
	testpage.Check(t, "commands.md", "commands", testpage.Table(index)+"\n"+sections.String())
}

// flagTable returns the command's own flags, or nothing if it has none.
func flagTable(c *cobra.Command) string {
	rows := [][]string{{"flag", "meaning"}}
	c.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if f.Hidden || f.Name == "help" {
			return
		}
		value, usage := pflag.UnquoteUsage(f)
		name := strings.TrimSpace("--" + f.Name + " " + value)
		if f.Shorthand != "" {
			name = "-" + f.Shorthand + ", " + name
		}
		usage = testpage.Text(usage)
		if otherwise := help.FlagDefault(f); otherwise != "" {
			usage += " (default " + testpage.Code(otherwise) + ")"
		}
		rows = append(rows, []string{testpage.Code(name), usage})
	})
	if len(rows) == 1 {
		return ""
	}
	return testpage.Table(rows) + "\n"
}
