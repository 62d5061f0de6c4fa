package cli

import (
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"
	"github.com/spf13/pflag"
)

// WriteManual writes man pages to dir for root and its visible subcommands. Their footer has version and the month of
// date, and nothing depends on the clock. It rewrites the commands' texts, which [PrintHelp] cannot use afterwards.
func WriteManual(dir string, root *cobra.Command, version string, date time.Time) error {
	for _, f := range convertToMarkdown(root) {
		f.Hidden = true // package doc would show a zero value as the default, and no name for the value
	}
	return doc.GenManTree(root, &doc.GenManHeader{Date: &date, Source: "keycustodian " + version}, dir)
}

// convertToMarkdown rewrites the plain texts of c and its subcommands as Markdown, which package doc expects.
// It appends the options to each description, and returns all the flags.
func convertToMarkdown(c *cobra.Command) (flags []*pflag.Flag) {
	var paragraphs []string
	for _, b := range parseBlocks(description(c)) {
		paragraphs = append(paragraphs, escapeMarkdown(strings.TrimSpace(b.prefix+b.text)))
	}
	c.Long, c.Example = strings.Join(paragraphs, "\n\n"), wrapExample(c.Example)
	c.DisableAutoGenTag = true
	c.InitDefaultHelpFlag()
	c.Long += describeFlags("OPTIONS", c.LocalFlags()) + describeFlags("GLOBAL OPTIONS", c.InheritedFlags())
	if !c.DisableFlagsInUseLine && !strings.Contains(c.Use, "[flags]") {
		c.Use += " [flags]" // cobra omits this once the flags are hidden
	}
	c.LocalFlags().VisitAll(func(f *pflag.Flag) { flags = append(flags, f) })
	for _, sub := range c.Commands() {
		flags = append(flags, convertToMarkdown(sub)...)
	}
	return flags
}

// describeFlags returns a section in Markdown that lists the visible flags of set, or "" if there are none.
func describeFlags(title string, set *pflag.FlagSet) string {
	if !set.HasAvailableFlags() {
		return ""
	}
	section := "\n\n# " + title + "\n"
	set.VisitAll(func(f *pflag.Flag) {
		if f.Hidden {
			return
		}
		if f.Shorthand != "" {
			section += "**-" + f.Shorthand + "**, "
		}
		value, usage := pflag.UnquoteUsage(f)
		if value != "" && f.NoOptDefVal != "" {
			value = "[=" + value + "]"
		} else if value != "" {
			value = " " + value
		}
		if initial := FlagDefault(f); initial != "" {
			usage += " (default " + initial + ")"
		}
		section += fmt.Sprintf("**--%s**%s\n\t%s\n\n", f.Name, escapeMarkdown(value), escapeMarkdown(usage))
	})
	return section
}

var markdownSyntax = regexp.MustCompile("[\\\\`*_\\[\\]#:|&<>~]|^[-+]|\\. ")

func escapeMarkdown(text string) string { return markdownSyntax.ReplaceAllString(text, `\$0`) }
