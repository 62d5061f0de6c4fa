package main

import (
	"bytes"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
)

// The demo proves every step or fails, and leaves nothing behind.
func TestDemo(t *testing.T) {
	if testing.Short() {
		t.Skip("takes long: nodes and their keys")
	}
	runDemo(t, 29)
}

func runDemo(t *testing.T, proven int, flags ...string) {
	t.Helper()
	t.Parallel()
	tempDir := t.TempDir()
	var out, errs bytes.Buffer
	command := exec.CommandContext(t.Context(), realCommand, append([]string{"demo"}, flags...)...)
	command.Stdout, command.Stderr, command.Env = &out, &errs, append(os.Environ(), "TMPDIR="+tempDir)
	if err := command.Run(); err != nil {
		t.Fatalf("%v\n%s%s", err, out.String(), errs.String())
	}
	if n := strings.Count(out.String(), "\n  ok  "); n != proven {
		t.Errorf("%d things, want %d, were proven:\n%s", n, proven, out.String())
	}
	if len(flags) == 0 { // the README shows the demo with software devices
		checkREADMEExcerpt(t, out.String())
	}
	left, err := os.ReadDir(tempDir)
	if err != nil || len(left) != 0 {
		t.Errorf("left behind: %v %v", left, err)
	}
}

// checkREADMEExcerpt checks that output contains the lines that the README quotes, in the same order. In the README, a
// line with only "..." marks omitted lines.
func checkREADMEExcerpt(t *testing.T, output string) {
	t.Helper()
	readme, err := os.ReadFile("../../README.md")
	if err != nil {
		t.Fatal(err)
	}
	excerpt := regexp.MustCompile("(?s)<!-- TestDemo [^\n]*\n```text\n(.+?)\n```").FindSubmatch(readme)
	if excerpt == nil {
		t.Fatal("README.md has no text fence below a comment that names TestDemo")
	}
	rest := output
	for part := range strings.SplitSeq(string(excerpt[1]), "\n...\n") {
		var found bool
		if _, rest, found = strings.Cut(rest, "\n"+part+"\n"); !found {
			t.Fatalf("README.md shows\n%s\nbut the demo printed\n%s", part, output)
		}
	}
}
