package integration_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
)

// The demo proves every step or fails, and leaves nothing behind.
func TestDemo(t *testing.T) {
	if testing.Short() {
		t.Skip("takes long: nodes and their keys")
	}
	runDemo(t, 29)
}

// The demo repeats only what was certainly not done because there was no leader.
func TestTheDemoWaitsForALeader(t *testing.T) {
	d := &devcmd.Demo{App: &cli.App{Streams: cli.Streams{In: strings.NewReader(""), Out: io.Discard, Err: io.Discard}}}
	unknown := fmt.Errorf("%w: %w", node.ErrOutcomeUnknown, node.ErrNoLeader)
	for _, want := range []error{nil, fsm.NotAllowed, unknown} {
		answers := []error{
			fmt.Errorf("%w: %w", node.ErrNotAppended, node.ErrNoLeader), &api.Error{Code: api.CodeNoQuorum}, want,
		}
		err := d.RetryOnNoLeader(t.Context(), func() error {
			answer := answers[0]
			answers = answers[1:]
			return answer
		})
		if !errors.Is(err, want) || len(answers) != 0 {
			t.Errorf("%v, want %v; %d answers are left", err, want, len(answers))
		}
	}
}

func runDemo(t *testing.T, proven int, flags ...string) {
	t.Helper()
	if !proctest.InOwnProcess(t) {
		return
	}
	t.Setenv("SOFTHSM2_CONF", "") // the demo sets it, if it has tokens
	t.Setenv("TMPDIR", t.TempDir())
	var out, errs bytes.Buffer
	a := &cli.App{
		Streams: cli.Streams{In: strings.NewReader(""), Out: &out, Err: &errs}, Getenv: os.Getenv,
		Commands: func(a *cli.App, root *cobra.Command) { root.AddCommand(devcmd.DemoCommand(a)) },
	}
	code := a.Run(t.Context(), append([]string{"demo"}, flags...))
	if code != 0 {
		t.Fatalf("exit %d\n%s%s", code, out.String(), errs.String())
	}
	if n := strings.Count(out.String(), "\n  ok  "); n != proven {
		t.Errorf("%d things, want %d, were proven:\n%s", n, proven, out.String())
	}
	if len(flags) == 0 { // the README shows the demo with software devices
		checkREADMEExcerpt(t, out.String())
	}
	left, err := os.ReadDir(os.Getenv("TMPDIR"))
	if err != nil || len(left) != 0 {
		t.Errorf("left behind: %v %v", left, err)
	}
}

// checkREADMEExcerpt checks that output contains the lines that the README quotes, in the same order. In the README, a
// line with only "..." marks omitted lines.
func checkREADMEExcerpt(t *testing.T, output string) {
	t.Helper()
	readme, err := os.ReadFile("../../../../README.md")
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
