//go:build linux || darwin

package soft

import (
	"os/exec"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// Between its fork and its exec, a child process has a copy of every open file. That must not keep the lock.
func TestAChildProcessKeepsNoLock(t *testing.T) {
	testtier.Programs(t, "true")
	device := t.TempDir() + "/device"
	ended := make(chan struct{}, 30)
	go func() {
		for range cap(ended) {
			exec.Command("true").Run()
			ended <- struct{}{}
		}
	}()
	for len(ended) < cap(ended) {
		guard, err := lock(device)
		if err != nil {
			t.Fatal(err)
		}
		guard.Close()
	}
}
