package replog

import (
	"os/exec"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// Between its fork and its exec, a child process has a copy of every open file. That must not keep the lock.
func TestAChildProcessKeepsNoLock(t *testing.T) {
	testtier.Programs(t, "true")
	path := t.TempDir() + "/log.db"
	ended := make(chan struct{}, 30)
	go func() {
		for range cap(ended) {
			exec.Command("true").Run()
			ended <- struct{}{}
		}
	}()
	for len(ended) < cap(ended) {
		synctest.Test(t, func(t *testing.T) { // so that the wait for the lock takes no time
			store, err := openBoltStore(path, false)
			if err != nil {
				t.Fatal(err)
			}
			store.Close()
		})
	}
}
