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
	for _, b := range blocks(about(c)) {
		if b.gap {
			fmt.Fprintln(w)
		}
		fmt.Fprintln(w, fill(b.lead, b.text))
	}
	fmt.Fprintln(w)
	PrintUsage(w, c)
}

// PrintUsage writes what follows the description in the help of a command.
func PrintUsage(w io.Writer, c *cobra.Command) {
	if len(c.Groups()) > 0 {
		overview(w, c)
		return
	}
	fmt.Fprintf(w, "Usage:\n%s\n", join("  ", "      ", strings.Fields(c.UseLine()), ""))
	if len(c.Aliases) > 0 {
		fmt.Fprintf(w, "\nIts former name still works: %s\n", strings.Join(c.Aliases, ", "))
	}
	if c.HasExample() {
		fmt.Fprintf(w, "\nExamples:\n%s\n", example(c.Example))
	}
	if len(listed(c)) > 0 {
		commands(w, c, &cobra.Group{Title: "Available Commands"})
	}
	flags(w, "Flags", c.LocalFlags())
	flags(w, "Global Flags", c.InheritedFlags())
	if len(listed(c)) > 0 {
		fmt.Fprintf(w, "\nFor more about a command: %s COMMAND --help\n", c.CommandPath())
	}
}

// overview is the usage of the root. It leaves the flags to a help topic, so that it fits on a screen.
func overview(w io.Writer, root *cobra.Command) {
	fmt.Fprintf(w, "Start here:\n%s\n", example(root.Example))
	for _, group := range root.Groups() {
		commands(w, root, group)
	}
	fmt.Fprint(w, "\nExit codes: 0 done, 1 failed, 2 usage, 3 sealed or no quorum (try again).\n"+
		"For more: nodectl COMMAND --help, and nodectl help conventions\n")
}

// commands lists one group of the commands below c.
func commands(w io.Writer, c *cobra.Command, group *cobra.Group) {
	longest := 0
	for _, verb := range listed(c) {
		longest = max(longest, len(verb.Name()))
	}
	fmt.Fprintf(w, "\n%s:\n", group.Title)
	for _, verb := range listed(c) {
		if verb.GroupID == group.ID {
			fmt.Fprintln(w, fill(fmt.Sprintf("  %-*s  ", longest, verb.Name()), verb.Short))
		}
	}
}

func flags(w io.Writer, title string, set *pflag.FlagSet) {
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

// about returns the description of a command.
func about(c *cobra.Command) string {
	if c.Long != "" {
		return c.Long
	}
	return c.Short
}

// listed returns the commands below c that its help names.
func listed(c *cobra.Command) []*cobra.Command {
	var all []*cobra.Command
	for _, verb := range c.Commands() {
		if verb.IsAvailableCommand() || verb.Name() == "help" {
			all = append(all, verb)
		}
	}
	return all
}
