package diagnose

import (
	"io"
	"regexp"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

// Only a terminal lists a required sink before its consequences, and wraps advice around its commands.
func TestFindingsOnATerminalAndInAPipe(t *testing.T) {
	fix := strings.Repeat("word ", 12) + "journalctl -u keycustodian"
	causes := []Cause{
		{Finding: localdevice.Finding{Check: "quorum"}},
		{Finding: localdevice.Finding{Check: "node", What: "unready", Fix: fix}},
		{Finding: localdevice.Finding{Check: "audit", What: "the required audit sink fails"}},
	}
	screen, terminal := proctest.OpenTerminal(t)
	if err := unix.IoctlSetWinsize(int(screen.Fd()), unix.TIOCSWINSZ, &unix.Winsize{Row: 24, Col: 80}); err != nil {
		t.Fatal(err)
	}
	var piped strings.Builder
	for _, out := range []io.Writer{terminal, &piped} {
		if err := printCauses(&cli.App{Streams: cli.Streams{Out: out, Err: out}}, causes); err != nil {
			t.Fatal(err)
		}
	}
	terminal.Close()
	shown, _ := io.ReadAll(screen) // it ends with EIO
	if !regexp.MustCompile(`(?s)quorum.*sink.*unready.*fix: .*\n +journalctl -u keycustodian`).Match(shown) {
		t.Errorf("on a terminal:\n%s", shown)
	}
	if !regexp.MustCompile(`(?s)quorum.*unready.*mend: ` + fix + `.*sink`).MatchString(piped.String()) {
		t.Errorf("in a pipe:\n%s", &piped)
	}
}

func TestSealSecretRemedyDependsOnTheCause(t *testing.T) {
	e := &examination{bestStatus: &api.Status{
		Warnings: []string{"reworded", "the seal secret"}, Topics: []api.Topic{api.TopicWeakness, api.TopicWeakness},
		WarningCauses: map[string]api.Cause{"reworded": "seal_secret_weak"},
	}}
	e.findNodeWarnings()
	if got := forTerminal(e.causes); !strings.Contains(got[0].Fix, "seal-secret.md") || got[1].Fix != "" {
		t.Errorf("got %+v, want a remedy for the first warning only", got)
	}
}
