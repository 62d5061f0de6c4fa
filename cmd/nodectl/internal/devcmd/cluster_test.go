package devcmd

import (
	"os"
	"os/exec"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestStopReportsOnlyKilledNodes(t *testing.T) {
	testtier.Programs(t, "true")
	exited := exec.Command("true") // signals to it have no effect
	if err := exited.Run(); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		d := &devCluster{app: &cli.App{Streams: cli.Streams{Err: &log}}}
		late, done := make(chan struct{}), make(chan struct{})
		time.AfterFunc(2*shutdownTimeout, func() { close(late) })
		close(done)
		d.nodes = []*devNode{{name: "slow", dir: ".", command: exited, exited: late}}
		for range 30 {
			d.nodes = append(d.nodes, &devNode{name: "quick", dir: ".", command: exited, exited: done})
		}
		d.stop(d.nodes...)
		if got := log.String(); !strings.Contains(got, "slow") || strings.Contains(got, "quick") {
			t.Errorf("got %q, want only the slow node", got)
		}
	})
}

func TestCleanUpSparesANodeThatWasRestartedByHand(t *testing.T) {
	t.Chdir(t.TempDir())
	n := &devNode{dir: "node", pidPath: "pid", socket: "socket", command: &exec.Cmd{Process: &os.Process{Pid: 100}}}
	for pid, wantFiles := range map[string]bool{"100\n": false, "200\n": true} {
		for _, path := range []string{n.pidPath, n.socket} {
			if err := os.WriteFile(path, []byte(pid), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		n.cleanUp()
		if files, _ := os.ReadDir("."); (wantFiles && len(files) != 2) || (!wantFiles && len(files) != 0) {
			t.Errorf("with PID %q, these files remain: %v", pid, files)
		}
	}
}
