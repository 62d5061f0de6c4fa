package cli

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// PrintHelp writes a command's description and usage to w.
func PrintHelp(w io.Writer, c *cobra.Command) {
	for _, b := range parseBlocks(description(c)) {
		if b.blankBefore {
			fmt.Fprintln(w)
		}
		fmt.Fprintln(w, wrapText(b.prefix, b.text))
	}
	fmt.Fprintln(w)
	printUsage(w, c)
}

// printUsage writes a command's synopsis, examples, subcommands and flags to w. For the root command, which it
// recognises by its command groups, it writes an overview instead.
func printUsage(w io.Writer, c *cobra.Command) {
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

// printOverview prints the usage of the root command. To fit on one screen, it leaves the flags to a help topic.
func printOverview(w io.Writer, root *cobra.Command) {
	fmt.Fprintf(w, "Start here:\n%s\n", wrapExample(root.Example))
	for _, group := range root.Groups() {
		printCommands(w, root, group)
	}
	fmt.Fprint(w, "\nExit codes: 0 done, 1 failed, 2 usage, 3 sealed or no quorum (try again).\n"+
		"For more: nodectl COMMAND --help, and nodectl help conventions\n")
}

// printCommands lists the subcommands of c that belong to group. The columns are aligned across all groups.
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

// printFlags lists the visible flags of set. It replaces the DefValue of each duration flag with its short form.
func printFlags(w io.Writer, title string, set *pflag.FlagSet) {
	if set.HasAvailableFlags() {
		set.VisitAll(func(f *pflag.Flag) {
			if f.Value.Type() == "duration" {
				f.DefValue = cmp.Or(FlagDefault(f), "0") // pflag shows no default for 0
			}
		})
		fmt.Fprintf(w, "\n%s:\n%s", title, withPlainSwitches(set).FlagUsagesWrapped(HelpWidth))
	}
}

// withPlainSwitches returns a copy of set whose boolean flags pflag lists without the suffix [=true|false], which
// would take its width from every description.
func withPlainSwitches(set *pflag.FlagSet) *pflag.FlagSet {
	plain := pflag.NewFlagSet("", pflag.ContinueOnError)
	plain.SortFlags = set.SortFlags
	set.VisitAll(func(f *pflag.Flag) {
		listed := *f
		if f.Value.Type() == "bool" {
			listed.Value = struct{ pflag.Value }{f.Value} // hides the method IsBoolFlag
		}
		plain.AddFlag(&listed)
	})
	return plain
}

// FlagDefault returns a flag's default as a user would type it ("1h", not "1h0m0s"), or "" if it is a zero value.
func FlagDefault(f *pflag.Flag) string {
	if slices.Contains([]string{"false", "0", "0s", "[]"}, f.DefValue) {
		return ""
	}
	if f.Value.Type() == "duration" {
		return strings.NewReplacer("h0m0s", "h", "m0s", "m").Replace(f.DefValue)
	}
	return f.DefValue
}

// description returns a command's long description, falling back to the short one.
func description(c *cobra.Command) string { return cmp.Or(c.Long, c.Short) }

// subcommands returns the subcommands of c that are visible in its help.
func subcommands(c *cobra.Command) []*cobra.Command {
	var all []*cobra.Command
	for _, sub := range c.Commands() {
		if sub.IsAvailableCommand() || sub.Name() == "help" {
			all = append(all, sub)
		}
	}
	return all
}
