package help

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// ManFooter holds the program's version and date, which appear in the footer of a man page.
type ManFooter struct{ Version, Date string }

// WriteManual writes man pages to dir for c and, recursively, for its visible subcommands.
func WriteManual(dir string, c *cobra.Command, footer ManFooter) error {
	path := filepath.Join(dir, manPageName(c)+".1")
	if err := os.WriteFile(path, []byte(renderManPage(c, footer)), 0o644); err != nil {
		return err
	}
	for _, sub := range subcommands(c) {
		if sub.Name() == "help" { // man itself takes the place of the help command
			continue
		}
		if err := WriteManual(dir, sub, footer); err != nil {
			return err
		}
	}
	return nil
}

// manPageName returns the name of a command's man page.
func manPageName(c *cobra.Command) string { return strings.ReplaceAll(c.CommandPath(), " ", "-") }

// renderManPage returns a command's man page as roff source that uses the man(7) macros.
func renderManPage(c *cobra.Command, footer ManFooter) string {
	var out strings.Builder
	line := func(format string, args ...any) { fmt.Fprintf(&out, format+"\n", args...) }
	line(`.TH %s 1 "%s" "keycustodian %s"`,
		strings.ToUpper(escape(manPageName(c))), escape(footer.Date), escape(footer.Version))
	line(".SH NAME\n%s \\- %s", escape(manPageName(c)), escape(c.Short))
	line(".SH SYNOPSIS\n%s", escape(c.UseLine()))

	line(".SH DESCRIPTION")
	for _, b := range parseBlocks(description(c)) {
		switch prefix := strings.TrimSpace(b.prefix); {
		case b.prefix == "": // a paragraph
			line(".PP\n%s", escape(b.text))
		case prefix == "": // an indented line
			line(".RS 4\n%s\n.RE", escape(b.text))
		default: // a list item or table row
			line(".TP %d\n%s\n%s", len(b.prefix), escape(prefix), escape(b.text))
		}
	}

	if subs := subcommands(c); len(subs) > 0 {
		line(".SH COMMANDS")
		for _, sub := range subs {
			line(".TP\n.B %s\n%s", escape(sub.Name()), escape(sub.Short))
		}
	}
	writeManFlags(line, "OPTIONS", c.LocalFlags())
	writeManFlags(line, "OPTIONS OF ALL COMMANDS", c.InheritedFlags())
	if c.HasExample() {
		line(".SH EXAMPLES\n.nf\n%s\n.fi", escape(wrapExample(c.Example)))
	}

	var related []string
	if c.HasParent() {
		related = append(related, manPageName(c.Parent()))
	}
	for _, sub := range subcommands(c) {
		if sub.Name() != "help" {
			related = append(related, manPageName(sub))
		}
	}
	for i, other := range related {
		related[i] = fmt.Sprintf(".BR %s (1)", escape(other))
	}
	if len(related) > 0 {
		line(".SH SEE ALSO\n%s", strings.Join(related, ",\n"))
	}
	return out.String()
}

func writeManFlags(line func(string, ...any), title string, set *pflag.FlagSet) {
	if !set.HasAvailableFlags() {
		return
	}
	line(".SH %s", title)
	set.VisitAll(func(f *pflag.Flag) {
		if f.Hidden {
			return
		}
		value, usage := pflag.UnquoteUsage(f)
		name := "--" + f.Name
		if f.Shorthand != "" {
			name = "-" + f.Shorthand + ", " + name
		}
		if defaultValue := FlagDefault(f); defaultValue != "" {
			usage += " (default " + defaultValue + ")"
		}
		line(".TP\n\\fB%s\\fR %s\n%s", escape(name), escape(value), escape(usage))
	})
}

var escapes = strings.NewReplacer(`\`, `\e`, "-", `\-`, "'", `\(aq`, "`", "\\`", "^", `\(ha`, "~", `\(ti`)

// escape escapes text so that roff prints it literally and does not interpret any line as a formatting request.
func escape(text string) string {
	lines := strings.Split(escapes.Replace(text), "\n")
	for i, line := range lines {
		if strings.HasPrefix(line, ".") {
			lines[i] = `\&` + line
		}
	}
	return strings.Join(lines, "\n")
}
