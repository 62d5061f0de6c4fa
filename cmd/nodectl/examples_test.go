package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// All examples in the help and in the code blocks of the manual are valid command lines.
func TestExamplesAreUnderstood(t *testing.T) {
	testtier.Long(t)
	var pages []string
	for _, pattern := range []string{"docs/*.md", "docs/*/*.md", "README.md", "docker/README.md"} {
		matches, err := filepath.Glob("../../" + pattern)
		if err != nil || len(matches) == 0 {
			t.Fatalf("no page matches %s: %v", pattern, err)
		}
		pages = append(pages, matches...)
	}
	found := 0
	check := func(place, text string) {
		for _, args := range commandsIn(text) {
			found++
			if err := checkCommand(args); err != nil {
				t.Errorf("%s: nodectl %s: %v", place, strings.Join(args, " "), err)
			}
		}
	}
	for _, page := range pages {
		content, err := os.ReadFile(page)
		if err != nil {
			t.Fatal(err)
		}
		check(strings.TrimPrefix(page, "../../"), string(content))
	}
	if found < 100 {
		t.Errorf("only %d commands were found in the manual", found)
	}
	eachCommand(func(c *cobra.Command) { check(c.CommandPath()+" --help", "```\n"+c.Example) })
}

func TestWrongExamplesAreFound(t *testing.T) {
	for page, want := range map[string]int{
		"\n    nodectl --addr unix:/s key show k --timeout=1s -o json # --no\n": 0,
		"\n    nodectl key list --prefix 'a --no' | jq --no\n":                  0,
		"- text\n    nodectl is no command here\n":                              0,
		"\n    nodectl kye list\n":                                              1,
		"```sh\n$ sudo ./nodectl key lsit\n```\n":                               1,
		"1. text\n\n       nodectl key list \\\n         --no\n":                1,
		"\n    nodectl key list -Z && echo \"$(nodectl audit --no)\"\n":         2,
		"\n    nodectl agent --wait -- ssh --no && nodectl key rule lsit\n":     1,
	} {
		right := func(args []string) bool { return checkCommand(args) == nil }
		if wrong := slices.DeleteFunc(commandsIn(page), right); len(wrong) != want {
			t.Errorf("%q has %d wrong commands, and these were found: %q", page, want, wrong)
		}
	}
}

var (
	// A command ends where the shell's next one, a redirection or a comment begins.
	invocation   = regexp.MustCompile(`(?:^|[\s(/])nodectl((?: +(?:"[^"]*"|'[^']*'|[^\s|;&<>()#])+)+)`)
	shellWord    = regexp.MustCompile(`(?:"[^"]*"|'[^']*'|\S)+`)
	substitution = regexp.MustCompile(`\$\([^()]*\)`)
	// Output and comments have sentences that name the program.
	sentence = regexp.MustCompile(`(?:^| )(?:#|//) .*|^\s*(?:nodectl|hint|warning|note|fix): .*`)
	// The page tests write these blocks, in which the program's advice is wrapped at any word.
	generatedOutput = regexp.MustCompile("(?s)<!-- output [^\n]*-->\n```text\n.*?```")
)

// commandsIn returns the arguments of each call of nodectl in the fenced and indented blocks of a page.
func commandsIn(page string) (commands [][]string) {
	page = generatedOutput.ReplaceAllString(page, "")
	fenced, indented, afterBlank := false, false, false
	for line := range strings.SplitSeq(strings.ReplaceAll(page, "\\\n", " "), "\n") {
		text := strings.TrimSpace(line)
		if strings.HasPrefix(text, "```") {
			fenced = !fenced
		}
		indented = strings.HasPrefix(line, "    ") && (indented || afterBlank)
		afterBlank = text == ""
		if !fenced && !indented {
			continue
		}
		line = sentence.ReplaceAllString(line, "")
		line = substitution.ReplaceAllString(line, "value") + ";" + strings.Join(substitution.FindAllString(line, -1), ";")
		for _, call := range invocation.FindAllStringSubmatch(line, -1) {
			commands = append(commands, shellWord.FindAllString(call[1], -1))
		}
	}
	return commands
}

// checkCommand parses a command line, and runs nothing.
func checkCommand(args []string) error {
	a := &cli.App{Getenv: func(string) string { return "" }, Commands: program{start: openIdle}.commands}
	c, rest, err := a.RootCommand().Find(args)
	if err != nil {
		return err
	}
	if err := c.ParseFlags(rest); errors.Is(err, pflag.ErrHelp) {
		return nil
	} else if err != nil {
		return err
	}
	if rest = c.Flags().Args(); c.HasSubCommands() && strings.HasSuffix(c.Use, " VERB") && len(rest) > 0 {
		return fmt.Errorf("%s has no command %s", c.CommandPath(), rest[0])
	}
	return errors.Join(c.ValidateArgs(rest), c.ValidateRequiredFlags())
}
