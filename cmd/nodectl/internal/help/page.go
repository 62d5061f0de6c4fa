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
	Usage(w, c)
}

// Usage writes what follows the description in the help of a command.
func Usage(w io.Writer, c *cobra.Command) {
	fmt.Fprintf(w, "Usage:\n%s\n", join("  ", "      ", strings.Fields(c.UseLine()), ""))
	if c.HasExample() {
		fmt.Fprintf(w, "\nExamples:\n%s\n", example(c.Example))
	}
	if verbs := listed(c); len(verbs) > 0 {
		longest := 0
		for _, verb := range verbs {
			longest = max(longest, len(verb.Name()))
		}
		fmt.Fprint(w, "\nAvailable Commands:\n")
		for _, verb := range verbs {
			fmt.Fprintln(w, fill(fmt.Sprintf("  %-*s  ", longest, verb.Name()), verb.Short))
		}
	}
	flags(w, "Flags", c.LocalFlags())
	flags(w, "Global Flags", c.InheritedFlags())
	if len(listed(c)) > 0 {
		fmt.Fprintf(w, "\nFor more about a command: %s COMMAND --help\n", c.CommandPath())
	}
}

func flags(w io.Writer, title string, set *pflag.FlagSet) {
	if set.HasAvailableFlags() {
		set.VisitAll(func(f *pflag.Flag) {
			if f.Value.Type() == "duration" {
				f.DefValue = cmp.Or(Default(f), "0") // pflag shows no default for 0
			}
		})
		fmt.Fprintf(w, "\n%s:\n%s", title, set.FlagUsagesWrapped(Width))
	}
}

// Default returns the default of a flag as people type it, or "" if it is not worth showing.
func Default(f *pflag.Flag) string {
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
