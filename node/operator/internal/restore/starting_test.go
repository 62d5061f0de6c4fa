package restore_test

import (
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
)

func TestARestoreWaitsForASurvivorThatIsStarting(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		view, survivor := f.view(), f.Members[0]
		f.CrashAll()
		for _, lost := range f.Members[1:] { // the start waits for their responses
			f.Network.Partition(survivor.Host, lost.Host)
		}
		started := make(chan struct{})
		go func() {
			defer close(started)
			survivor.Start()
		}()
		defer func() { <-started }()
		synctest.Wait()
		select {
		case <-started:
			t.Fatal("the survivor has already started")
		default:
		}
		wantBase(t, f.mustCollect(restore.Options{}), view)
		if want := "waiting for " + f.a.name + " to start"; f.progress != want {
			t.Errorf("the progress is %q, want %q", f.progress, want)
		}
	})
}
