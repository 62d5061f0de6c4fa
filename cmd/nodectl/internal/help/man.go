package help

import (
	"regexp"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"
	"github.com/spf13/pflag"
)

// WriteManual writes man pages to dir for root and its visible subcommands. Their footer has version and the month of
// date, and nothing depends on the clock. It rewrites the commands' texts, which [Print] cannot use afterwards.
func WriteManual(dir string, root *cobra.Command, version string, date time.Time) error {
	convertToMarkdown(root, map[*pflag.Flag]bool{})
	return doc.GenManTree(root, &doc.GenManHeader{Date: &date, Source: "keycustodian " + version}, dir)
}

// convertToMarkdown rewrites the plain texts of c and its subcommands as Markdown, which package doc expects.
// converted records the flags, because commands can share one.
func convertToMarkdown(c *cobra.Command, converted map[*pflag.Flag]bool) {
	var paragraphs []string
	for _, b := range parseBlocks(description(c)) {
		paragraphs = append(paragraphs, escapeMarkdown(strings.TrimSpace(b.prefix+b.text)))
	}
	c.Long, c.Example = strings.Join(paragraphs, "\n\n"), wrapExample(c.Example)
	c.DisableAutoGenTag = true
	c.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if !converted[f] {
			_, usage := pflag.UnquoteUsage(f)
			f.Usage, converted[f] = escapeMarkdown(usage), true
		}
	})
	for _, sub := range c.Commands() {
		convertToMarkdown(sub, converted)
	}
}

var markdownSyntax = regexp.MustCompile("[\\\\`*_\\[\\]#:|&<>~]|^[-+]|\\. ")

func escapeMarkdown(text string) string { return markdownSyntax.ReplaceAllString(text, `\$0`) }
