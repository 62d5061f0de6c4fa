package main

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

var writeCommands = flag.String("commands", "", "write the list of commands and flags to this `FILE`, and test nothing")

// mostArguments is the highest number of arguments that a list of commands records.
const mostArguments = 4

// A command line that works with a released version has the same meaning with this one.
func TestReleasedCommandsAreThere(t *testing.T) {
	now := commandLines()
	if *writeCommands != "" {
		if err := os.WriteFile(*writeCommands, []byte(strings.Join(now, "\n")+"\n"), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	files, err := filepath.Glob("../../testdata/released/*/commands.txt")
	if err != nil || len(files) == 0 {
		t.Fatalf("no released version is recorded: %v", err)
	}
	for _, file := range files {
		content, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		if broken := compareCommands(strings.Split(strings.TrimSpace(string(content)), "\n"), now); len(broken) > 0 {
			t.Errorf("command lines of %s do not work any more:\n%s", filepath.Base(filepath.Dir(file)), strings.Join(broken, "\n"))
		}
	}
}

func TestBrokenCommandsAreFound(t *testing.T) {
	old := []string{`command key sign takes 1`, `flag key sign --in string = "-"`, `flag key sign --out string = "-"`, `required key sign --in`}
	for what, c := range map[string]struct {
		now    []string
		broken string
	}{
		"nothing":                  {old, ""},
		"a flag is missing":        {[]string{old[0], old[1], old[3]}, "- " + old[2]},
		"another default":          {[]string{old[0], `flag key sign --in string = ""`, old[2], old[3]}, "- " + old[1]},
		"an argument more":         {[]string{`command key sign takes 2`, old[1], old[2], old[3]}, "- " + old[0]},
		"a flag is required":       {append(old[:4:4], "required key sign --out"), "+ required key sign --out"},
		"a flag is not required":   {old[:3], ""},
		"a new command's flag is":  {append(old[:4:4], "command key new takes 0", "required key new --in"), ""},
		"a new flag that is not":   {append(old[:4:4], `flag key sign --new string = ""`), ""},
		"an argument more or none": {append(old[:4:4], `command key sign takes 2`), ""},
	} {
		if broken := strings.Join(compareCommands(old, c.now), "\n"); broken != c.broken {
			t.Errorf("%s: %q", what, broken)
		}
	}
}

// compareCommands returns what is missing from the new list, and what a command newly requires.
func compareCommands(old, now []string) (broken []string) {
	var known []string // names of commands
	for _, line := range old {
		if rest, ok := strings.CutPrefix(line, "command "); ok {
			name, _, _ := strings.Cut(rest, " takes ")
			known = append(known, name)
		}
		if !strings.HasPrefix(line, "required ") && !slices.Contains(now, line) {
			broken = append(broken, "- "+line)
		}
	}
	for _, line := range now {
		if rest, ok := strings.CutPrefix(line, "required "); ok && !slices.Contains(old, line) {
			if name, _, _ := strings.Cut(rest, " --"); slices.Contains(known, name) {
				broken = append(broken, "+ "+line)
			}
		}
	}
	return broken
}

// commandLines lists everything that scripts depend on, one item a line: the number of a
// command's arguments, its flags with their types and defaults, which of them are required, and
// the settings of a node.
func commandLines() []string {
	var lines []string
	var walk func(c *cobra.Command, name string)
	walk = func(c *cobra.Command, name string) {
		list := func(f *pflag.Flag) {
			if f.Name == "help" {
				return
			}
			spelled := "--" + f.Name
			if f.Shorthand != "" {
				spelled += " -" + f.Shorthand
			}
			lines = append(lines, strings.Join(strings.Fields(fmt.Sprintf("flag %s %s %s = %q", name, spelled, f.Value.Type(), f.DefValue)), " "))
			if f.Annotations[cobra.BashCompOneRequiredFlag] != nil {
				lines = append(lines, fmt.Sprintf("required %s --%s", name, f.Name))
			}
		}
		c.LocalNonPersistentFlags().VisitAll(list)
		c.PersistentFlags().VisitAll(list)
		for count := range mostArguments + 1 {
			if !strings.HasSuffix(c.Use, " VERB") && c.ValidateArgs(make([]string, count)) == nil {
				lines = append(lines, fmt.Sprintf("command %s takes %d", name, count))
			}
		}
		for _, verb := range c.Commands() {
			for _, word := range append([]string{verb.Name()}, verb.Aliases...) {
				walk(verb, strings.TrimSpace(name+" "+word))
			}
		}
	}
	walk((&cli.App{Getenv: func(string) string { return "" }, Commands: program{start: openIdle}.commands}).RootCommand(), "")
	for _, s := range new(settings.Config).Settings() {
		lines = append(lines, fmt.Sprintf("setting %s %s = %q", s.Name, s.EnvVar(), s.Default))
	}
	slices.Sort(lines)
	return slices.Compact(lines)
}
