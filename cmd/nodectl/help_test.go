package main

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// eachCommand calls a function for the root and for all commands below it.
func eachCommand(each func(c *cobra.Command)) {
	var walk func(c *cobra.Command)
	walk = func(c *cobra.Command) {
		each(c)
		for _, verb := range c.Commands() {
			walk(verb)
		}
	}
	walk((&cli.App{Getenv: func(string) string { return "" }, Commands: program{start: openIdle}.commands}).RootCommand())
}

// Every command has a description and an example, and says what its flags take. Its help fits
// into a terminal.
func TestHelpOfEveryCommand(t *testing.T) {
	eachCommand(func(c *cobra.Command) {
		if c.Short == "" || strings.HasSuffix(c.Short, ".") || c.RunE == nil && c.Run == nil && !c.HasSubCommands() {
			t.Errorf("%s: %q", c.CommandPath(), c.Short)
		}
		if !strings.Contains(c.Example, "nodectl ") {
			t.Errorf("%s has no example", c.CommandPath())
		}
		c.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if value, _ := pflag.UnquoteUsage(f); value != "" && !strings.Contains(f.Usage, "`") {
				t.Errorf("%s --%s takes a %q: name what it is between backquotes", c.CommandPath(), f.Name, value)
			}
		})
		var page bytes.Buffer
		cli.PrintHelp(&page, c)
		for line := range strings.Lines(page.String()) {
			if utf8.RuneCountInString(strings.TrimSuffix(line, "\n")) > cli.HelpWidth {
				t.Errorf("%s --help has a line of more than %d columns:\n%s", c.CommandPath(), cli.HelpWidth, line)
			}
		}
	})
}

func TestTheOverviewIsShortAndHasEveryCommand(t *testing.T) {
	var page strings.Builder
	eachCommand(func(c *cobra.Command) {
		if !c.HasParent() {
			cli.PrintHelp(&page, c)
		} else if c.Parent() == c.Root() && !strings.Contains(page.String(), "\n  "+c.Name()+"  ") {
			t.Errorf("%s is in no group", c.Name())
		}
	})
	if lines := strings.Count(page.String(), "\n"); lines > 55 {
		t.Errorf("nodectl --help has %d lines: want at most 55", lines)
	}
}

// A mistyped letter in the name of a command or a flag brings the right one, also where flags of
// the command follow.
func TestMistypedCommandsAreNamed(t *testing.T) {
	testtier.Long(t)
	try := func(want string, args ...string) {
		t.Helper()
		var said bytes.Buffer
		if code := run(t.Context(), args, cli.Streams{In: strings.NewReader(""), Out: &said, Err: &said},
			func(string) string { return "" }, openIdle); code != 2 {
			t.Errorf("nodectl %s: exit %d\n%s", strings.Join(args, " "), code, said.String())
		}
		if !strings.Contains(said.String(), "hint: did you mean ") || !strings.Contains(said.String(), want) {
			t.Errorf("nodectl %s does not name %q:\n%s", strings.Join(args, " "), want, said.String())
		}
	}
	eachCommand(func(c *cobra.Command) {
		path := strings.Fields(c.CommandPath())[1:]
		if len(path) > 0 && c.Name() != "help" {
			typo := append(path[:len(path)-1:len(path)-1], swapped(c.Name()))
			try(c.CommandPath(), typo...)
			try(c.CommandPath(), append(typo, "name", "--no-such-flag", "value")...)
		}
		if c.HasSubCommands() {
			return
		}
		c.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if len(f.Name) > 2 {
				try("--"+f.Name, append(path, "--"+swapped(f.Name))...)
			}
		})
	})
	try("nodectl cluster status", "status")
	try("--in?", "key", "sign", "k", "--input", "file")
	try("--output json?", "key", "list", "--json")
	try("nodectl cluster change --add?", "node", "add")
	try("nodectl key list?", "key", "ls")
	try("nodectl client remove?", "client", "delete")
}

// swapped returns a word with its last two letters in the wrong order, or, if they are the same,
// without the last one.
func swapped(word string) string {
	end := len(word) - 2
	if word[end] == word[end+1] {
		return word[:end+1]
	}
	return word[:end] + word[end+1:] + word[end:end+1]
}

// Each command has a man page that groff accepts, with everything that the help has.
func TestManual(t *testing.T) {
	testtier.Programs(t, "groff")
	t.Parallel()
	folder := t.TempDir()
	var said bytes.Buffer
	if code := run(t.Context(), []string{"manual", folder}, cli.Streams{Out: &said, Err: &said}, os.Getenv, openIdle); code != 0 {
		t.Fatalf("exit %d\n%s", code, said.String())
	}
	files, err := filepath.Glob(filepath.Join(folder, "*.1"))
	if err != nil {
		t.Fatal(err)
	}
	if out, err := exec.Command("groff", append([]string{"-man", "-ww", "-z", "-Tutf8"}, files...)...).CombinedOutput(); err != nil || len(out) > 0 {
		t.Errorf("groff: %v\n%s", err, out)
	}
	eachCommand(func(c *cobra.Command) {
		if c.Name() == "help" {
			return
		}
		cmd := exec.Command("groff", "-man", "-Tascii", "-P-cbou", "-rLL=1000n", filepath.Join(folder, strings.ReplaceAll(c.CommandPath(), " ", "-")+".1"))
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("%v\n%s", err, out)
		}
		page := strings.Join(strings.Fields(string(out)), " ")
		want := []string{c.Short, c.UseLine()}
		for line := range strings.Lines(c.Long + "\n" + c.Example) {
			if utf8.RuneCountInString(line) < cli.HelpWidth {
				want = append(want, line)
			}
		}
		c.LocalFlags().VisitAll(func(f *pflag.Flag) {
			_, usage := pflag.UnquoteUsage(f)
			want = append(want, "--"+f.Name, usage)
		})
		for _, text := range want {
			if text = strings.Join(strings.Fields(text), " "); !strings.Contains(page, text) {
				t.Errorf("the man page of %s has no %q", c.CommandPath(), text)
			}
		}
	})
}
