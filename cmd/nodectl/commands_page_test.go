package main

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dev/testpage"
)

// sharedFlags defines the groups of flags that the page describes only once. A group consists of the flags that two
// typical commands have in common, with the same description and default.
var sharedFlags = []struct{ title, first, second string }{
	{"Flags of a change or key operation", "client add", "client unlimit"},
	{"Flags of a ceremony", "device replace", "dkek escrow"},
	{"Flags of a plan", "apply", "cluster change"},
	{"Flags of a local device", "device info", "device objects"},
	{"Flags of a new key", "key create", "key import-ca"},
	{"Flags of a node", "run", "node setup"},
}

// A flagRow is a flag as the page shows it. Flags that have the same name but differ in meaning are unequal.
type flagRow struct{ name, synopsis, meaning string }

type flagGroup struct {
	title string
	flags []flagRow
}

// flagLinks maps each flag that the page already describes to a Markdown link to that description.
type flagLinks map[flagRow]string

const commandsIntroduction = "# Commands\n\n" +
	"This page lists every command with its flags. `nodectl COMMAND --help` also has a description and examples.\n" +
	"A flag that several commands have is described under [Shared flags](#shared-flags), or under the first of them.\n\n"

func TestReferenceOfCommands(t *testing.T) {
	groups := flagGroups(t)
	described := flagLinks{}
	for _, group := range slices.Backward(groups) { // the first group takes precedence
		described.add(group.flags, group.title, group.title)
	}
	var index []string
	var sections strings.Builder
	eachCommand(func(c *cobra.Command) {
		if !c.HasParent() {
			fmt.Fprintf(&sections, "## Flags of all commands\n\n%s", flagTable(flagRows(c)))
			return
		}
		level, name := "###", strings.TrimPrefix(c.CommandPath(), "nodectl ")
		if c.Parent() == c.Root() {
			level = "##"
			index = append(index, headingLink(testpage.Code(name), name))
		}
		ungrouped, groupReferences := referToGroups(flagRows(c), groups)
		own, otherReferences := described.refer(ungrouped)
		described.add(own, testpage.Code(name), name)
		fmt.Fprintf(&sections, "%s %s\n\n`%s`: %s\n\n", level, name, strings.TrimSuffix(c.UseLine(), " [flags]"),
			testpage.Text(c.Short))
		sections.WriteString(flagTable(own) + otherReferences + groupReferences)
	})
	sections.WriteString("## Shared flags\n\nA command accepts only those flags of a group that its own section names.\n\n")
	for _, group := range groups {
		fmt.Fprintf(&sections, "### %s\n\n%s", group.title, flagTable(group.flags))
	}
	testpage.WriteForSite(t, "commands.md", commandsIntroduction+strings.Join(index, ",\n")+"\n\n"+sections.String())
}

// flagGroups returns the groups that sharedFlags defines.
func flagGroups(t *testing.T) (groups []flagGroup) {
	flags := map[string][]flagRow{}
	eachCommand(func(c *cobra.Command) { flags[strings.TrimPrefix(c.CommandPath(), "nodectl ")] = flagRows(c) })
	for _, shared := range sharedFlags {
		common, _ := partitionFlags(flags[shared.first], flags[shared.second])
		if len(common) == 0 {
			t.Fatalf("%s and %s have no flag in common: correct sharedFlags", shared.first, shared.second)
		}
		groups = append(groups, flagGroup{shared.title, common})
	}
	return groups
}

// referToGroups returns a paragraph for each group to which some of the flags belong, and the remaining flags.
func referToGroups(flags []flagRow, groups []flagGroup) (remaining []flagRow, references string) {
	for _, group := range groups {
		shared, others := partitionFlags(flags, group.flags)
		// One match does not identify a group: --no-wait belongs to changes and ceremonies, but agent has it too.
		if len(shared) < 2 {
			continue
		}
		names := flagNames(shared)
		if len(shared) == len(group.flags) {
			names = "all"
		}
		references += fmt.Sprintf("%s: %s.\n\n", headingLink(group.title, group.title), names)
		flags = others
	}
	return flags, references
}

// add records that the flags are described under a heading, to which links have the given text.
func (links flagLinks) add(flags []flagRow, text, heading string) {
	for _, flag := range flags {
		links[flag] = headingLink(text, heading)
	}
}

// refer returns a paragraph for each section that already describes some of the flags, and the remaining flags.
func (links flagLinks) refer(flags []flagRow) (remaining []flagRow, references string) {
	byLink := map[string][]flagRow{}
	for _, flag := range flags {
		if link, ok := links[flag]; ok {
			byLink[link] = append(byLink[link], flag)
		} else {
			remaining = append(remaining, flag)
		}
	}
	for _, link := range slices.Sorted(maps.Keys(byLink)) {
		references += fmt.Sprintf("As in %s: %s.\n\n", link, flagNames(byLink[link]))
	}
	return remaining, references
}

// headingLink returns a Markdown link to a heading of the page.
func headingLink(text, heading string) string {
	return fmt.Sprintf("[%s](#%s)", text, strings.ReplaceAll(strings.ToLower(heading), " ", "-"))
}

func flagNames(flags []flagRow) string {
	var names []string
	for _, flag := range flags {
		names = append(names, testpage.Code(flag.name))
	}
	return strings.Join(names, ", ")
}

// partitionFlags splits flags into those that are in group and those that are not.
func partitionFlags(flags, group []flagRow) (inside, outside []flagRow) {
	for _, flag := range flags {
		if slices.Contains(group, flag) {
			inside = append(inside, flag)
		} else {
			outside = append(outside, flag)
		}
	}
	return inside, outside
}

// flagTable returns a table of the flags, or nothing if there are none.
func flagTable(flags []flagRow) string {
	if len(flags) == 0 {
		return ""
	}
	rows := [][]string{{"flag", "meaning"}}
	for _, flag := range flags {
		rows = append(rows, []string{testpage.Code(flag.synopsis), flag.meaning})
	}
	return testpage.Table(rows) + "\n"
}

// flagRows returns the visible flags of a command, except those that it inherits.
func flagRows(c *cobra.Command) (rows []flagRow) {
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
		if otherwise := cli.FlagDefault(f); otherwise != "" {
			usage += " (default " + testpage.Code(otherwise) + ")"
		}
		rows = append(rows, flagRow{"--" + f.Name, name, usage})
	})
	return rows
}
