package help

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// ManFooter is what the last line of a man page says about its program.
type ManFooter struct{ Version, Date string }

// WriteManual writes a man page for each command from c on to a folder.
func WriteManual(folder string, c *cobra.Command, e ManFooter) error {
	if err := os.WriteFile(filepath.Join(folder, page(c)+".1"), []byte(manPage(c, e)), 0o644); err != nil {
		return err
	}
	for _, verb := range listed(c) {
		if verb.Name() == "help" { // which man is
			continue
		}
		if err := WriteManual(folder, verb, e); err != nil {
			return err
		}
	}
	return nil
}

// page returns the name of a command's man page.
func page(c *cobra.Command) string { return strings.ReplaceAll(c.CommandPath(), " ", "-") }

// manPage writes a page in the man macros of roff.
func manPage(c *cobra.Command, e ManFooter) string {
	var out strings.Builder
	line := func(format string, args ...any) { fmt.Fprintf(&out, format+"\n", args...) }
	line(`.TH %s 1 "%s" "keycustodian %s"`, strings.ToUpper(roff(page(c))), roff(e.Date), roff(e.Version))
	line(".SH NAME\n%s \\- %s", roff(page(c)), roff(c.Short))
	line(".SH SYNOPSIS\n%s", roff(c.UseLine()))
	line(".SH DESCRIPTION")
	for _, b := range blocks(about(c)) {
		switch lead := strings.TrimSpace(b.lead); {
		case b.lead == "":
			line(".PP\n%s", roff(b.text))
		case lead == "":
			line(".RS 4\n%s\n.RE", roff(b.text))
		default:
			line(".TP %d\n%s\n%s", len(b.lead), roff(lead), roff(b.text))
		}
	}
	if verbs := listed(c); len(verbs) > 0 {
		line(".SH COMMANDS")
		for _, verb := range verbs {
			line(".TP\n.B %s\n%s", roff(verb.Name()), roff(verb.Short))
		}
	}
	manFlags(line, "OPTIONS", c.LocalFlags())
	manFlags(line, "OPTIONS OF ALL COMMANDS", c.InheritedFlags())
	if c.HasExample() {
		line(".SH EXAMPLES\n.nf\n%s\n.fi", roff(example(c.Example)))
	}
	var others []string
	if c.HasParent() {
		others = append(others, page(c.Parent()))
	}
	for _, verb := range listed(c) {
		if verb.Name() != "help" {
			others = append(others, page(verb))
		}
	}
	for i, other := range others {
		others[i] = fmt.Sprintf(".BR %s (1)", roff(other))
	}
	if len(others) > 0 {
		line(".SH SEE ALSO\n%s", strings.Join(others, ",\n"))
	}
	return out.String()
}

func manFlags(line func(string, ...any), title string, set *pflag.FlagSet) {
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
		if otherwise := FlagDefault(f); otherwise != "" {
			usage += " (default " + otherwise + ")"
		}
		line(".TP\n\\fB%s\\fR %s\n%s", roff(name), roff(value), roff(usage))
	})
}

var escapes = strings.NewReplacer(`\`, `\e`, "-", `\-`, "'", `\(aq`, "`", "\\`", "^", `\(ha`, "~", `\(ti`)

// roff writes a text so that it is printed as it is. No line of it is a request.
func roff(text string) string {
	lines := strings.Split(escapes.Replace(text), "\n")
	for i, line := range lines {
		if strings.HasPrefix(line, ".") {
			lines[i] = `\&` + line
		}
	}
	return strings.Join(lines, "\n")
}
