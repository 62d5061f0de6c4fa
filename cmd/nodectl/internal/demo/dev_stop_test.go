package demo

import (
	"os/exec"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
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
			d.nodes = append(d.nodes, &devNode{name: "quick", dir: ".", exited: done})
		}
		d.stop()
		if got := log.String(); !strings.Contains(got, "slow") || strings.Contains(got, "quick") {
			t.Errorf("got %q, want only the slow node", got)
		}
	})
}
