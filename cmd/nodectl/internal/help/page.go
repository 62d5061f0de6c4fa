// Package help makes the help of commands and their man pages, both from the same descriptions.
package help

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// Print writes the help of a command.
func Print(w io.Writer, c *cobra.Command) {
	for _, b := range parseBlocks(description(c)) {
		if b.blankBefore {
			fmt.Fprintln(w)
		}
		fmt.Fprintln(w, wrapText(b.prefix, b.text))
	}
	fmt.Fprintln(w)
	PrintUsage(w, c)
}

// PrintUsage writes what follows the description in the help of a command.
func PrintUsage(w io.Writer, c *cobra.Command) {
	if len(c.Groups()) > 0 {
		printOverview(w, c)
		return
	}
	fmt.Fprintf(w, "Usage:\n%s\n", wrapWords("  ", "      ", strings.Fields(c.UseLine()), ""))
	if len(c.Aliases) > 0 {
		fmt.Fprintf(w, "\nIts former name still works: %s\n", strings.Join(c.Aliases, ", "))
	}
	if c.HasExample() {
		fmt.Fprintf(w, "\nExamples:\n%s\n", wrapExample(c.Example))
	}
	if len(subcommands(c)) > 0 {
		printCommands(w, c, &cobra.Group{Title: "Available Commands"})
	}
	printFlags(w, "Flags", c.LocalFlags())
	printFlags(w, "Global Flags", c.InheritedFlags())
	if len(subcommands(c)) > 0 {
		fmt.Fprintf(w, "\nFor more about a command: %s COMMAND --help\n", c.CommandPath())
	}
}

// printOverview is the usage of the root. It leaves the flags to a help topic, so that it fits on a screen.
func printOverview(w io.Writer, root *cobra.Command) {
	fmt.Fprintf(w, "Start here:\n%s\n", wrapExample(root.Example))
	for _, group := range root.Groups() {
		printCommands(w, root, group)
	}
	fmt.Fprint(w, "\nExit codes: 0 done, 1 failed, 2 usage, 3 sealed or no quorum (try again).\n"+
		"For more: nodectl COMMAND --help, and nodectl help conventions\n")
}

// printCommands lists one group of the commands below c.
func printCommands(w io.Writer, c *cobra.Command, group *cobra.Group) {
	longest := 0
	for _, sub := range subcommands(c) {
		longest = max(longest, len(sub.Name()))
	}
	fmt.Fprintf(w, "\n%s:\n", group.Title)
	for _, sub := range subcommands(c) {
		if sub.GroupID == group.ID {
			fmt.Fprintln(w, wrapText(fmt.Sprintf("  %-*s  ", longest, sub.Name()), sub.Short))
		}
	}
}

func printFlags(w io.Writer, title string, set *pflag.FlagSet) {
	if set.HasAvailableFlags() {
		set.VisitAll(func(f *pflag.Flag) {
			if f.Value.Type() == "duration" {
				f.DefValue = cmp.Or(FlagDefault(f), "0") // pflag shows no default for 0
			}
		})
		fmt.Fprintf(w, "\n%s:\n%s", title, set.FlagUsagesWrapped(Width))
	}
}

// FlagDefault returns the default of a flag as people type it, or "" if it is not worth showing.
func FlagDefault(f *pflag.Flag) string {
	if slices.Contains([]string{"false", "0", "0s", "[]"}, f.DefValue) {
		return ""
	}
	if f.Value.Type() == "duration" {
		return strings.NewReplacer("h0m0s", "h", "m0s", "m").Replace(f.DefValue)
	}
	return f.DefValue
}

// description returns the description of a command.
func description(c *cobra.Command) string {
	if c.Long != "" {
		return c.Long
	}
	return c.Short
}

// subcommands returns the commands below c that its help names.
func subcommands(c *cobra.Command) []*cobra.Command {
	var all []*cobra.Command
	for _, sub := range c.Commands() {
		if sub.IsAvailableCommand() || sub.Name() == "help" {
			all = append(all, sub)
		}
	}
	return all
}
