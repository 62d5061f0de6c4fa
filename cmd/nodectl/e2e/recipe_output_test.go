package e2e

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// The recipes of a page run as one script, because they share variables and background jobs. To check the output of a
// single recipe, the script saves that output in a file of its own.

// outputFile returns the name of the file for the output of these commands.
func outputFile(commands string) string {
	return fmt.Sprintf("%x.output", sha256.Sum256([]byte(commands)))
}

// recordIfShown returns the commands for a script of programs.run. If an output fence follows them on the page, they are
// wrapped so that programs.recorded can return their output. The shell's trace is not recorded.
func (p *page) recordIfShown(commands string) string {
	if !strings.Contains(p.content, commands+"```\n\n<!-- output ") {
		return commands
	}
	// The trap copies the output to the script's own if a command fails, and cat does so otherwise.
	return fmt.Sprintf(`exec 9>&2; BASH_XTRACEFD=9
trap 'cat ~/%[2]s >&9' ERR
{
%[1]s} > ~/%[2]s 2>&1
trap - ERR
cat ~/%[2]s
`, commands, outputFile(commands))
}

// agentLogLine matches a line of an agent's log. An agent in the background writes such lines at any time.
var agentLogLine = regexp.MustCompile(`(?m)^time=.*\n`)

// recorded returns the output of the page's first block that contains the text.
func (m *programs) recorded(p *page, text string) string {
	p.t.Helper()
	output, err := os.ReadFile(filepath.Join(m.home, outputFile(p.find(text))))
	if err != nil {
		p.t.Fatal(err)
	}
	return strings.ReplaceAll(agentLogLine.ReplaceAllString(string(output), ""), m.home, "/run/user/1000")
}
