package clustercmd

import (
	"io"
	"regexp"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

// A required sink precedes its consequences. Only a terminal wraps advice around its commands.
func TestFindingsOnATerminalAndInAPipe(t *testing.T) {
	fix := strings.Repeat("word ", 12) + "journalctl -u keycustodian"
	causes := []Cause{
		{Finding: devicecmd.Finding{Check: "quorum"}},
		{Finding: devicecmd.Finding{Check: "node", What: "unready", Fix: fix}},
		{Finding: devicecmd.Finding{Check: "audit", What: "the required audit sink fails"}},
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
	if !regexp.MustCompile(`(?s)quorum.*sink.*unready.*fix: ` + fix).MatchString(piped.String()) {
		t.Errorf("in a pipe:\n%s", &piped)
	}
}

func TestSealSecretRemedyDependsOnTheCause(t *testing.T) {
	e := &examination{bestStatus: &api.Status{
		Warnings: []string{"reworded", "the seal secret"}, Topics: []api.Topic{api.TopicWeakness, api.TopicWeakness},
		WarningCauses: map[string]api.Cause{"reworded": "seal_secret_weak"},
	}}
	e.findNodeWarnings()
	if got := forText(e.causes); !strings.Contains(got[0].Fix, "seal-secret.md") || got[1].Fix != "" {
		t.Errorf("got %+v, want a remedy for the first warning only", got)
	}
}

func TestTheCauseIsShownBeforeItsConsequences(t *testing.T) {
	finding := func(verdict devicecmd.Verdict, node, check, what, fix string) Cause {
		return Cause{Node: node, Finding: devicecmd.Finding{Verdict: verdict, Check: check, What: what, Fix: fix}}
	}
	causes := []Cause{
		finding(devicecmd.VerdictBroken, noNode, "shares", "SHORTAGE", "WIPE-NOTHING"),
		finding(devicecmd.VerdictBroken, "c", "node", "DOWN", "START; if it is lost: REPLACE"),
		finding(devicecmd.VerdictWarning, noNode, "escrow", "UNRELATED", ""),
		finding(devicecmd.VerdictWarning, noNode, "margin", "MARGIN", "REDUNDANT"),
		finding(devicecmd.VerdictWarning, noNode, "weakness", "WEAK", ""),
	}
	show := func(causes []Cause) string {
		return proctest.OnTerminal(t, 80, func(w io.Writer) { printGrouped(w, causes) })
	}
	want := regexp.MustCompile(`(?s)^VERDICT[^\n]*\nbroken[^\n]*DOWN\n  fix: START;\n +- if it is lost: REPLACE\n\n` +
		`Likely consequences:\n.*SHORTAGE.*WIPE-NOTHING.*MARGIN\n\nOther findings:.*UNRELATED\n\n-o wide also shows 1 weakness`)
	if shown := show(causes); !want.MatchString(shown) {
		t.Errorf("with a stopped node:\n%s", shown)
	}
	if shown := show(causes[2:]); !regexp.MustCompile(`(?s)UNRELATED.*MARGIN.*REDUNDANT.*WEAK`).MatchString(shown) {
		t.Errorf("with warnings only:\n%s", shown)
	}
	causes[1].Check = "disk"
	if shown := show(causes); strings.Contains(shown, "consequences") {
		t.Errorf("a full disk is blamed for missing shares:\n%s", shown)
	}
}
