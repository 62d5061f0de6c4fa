package virtualtime_test

import (
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
)

func TestWorkOfTheSameInstantIsDone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var done atomic.Bool
		time.AfterFunc(time.Second, func() {
			for range 1000 {
				runtime.Gosched()
			}
			done.Store(true)
		})
		began := time.Now()
		virtualtime.Sleep(time.Second)
		if took := time.Since(began); !done.Load() || took != time.Second {
			t.Errorf("done: %v, after %v", done.Load(), took)
		}
	})
}

func TestSeveralSleepAtOnce(t *testing.T) {
	synctest.Test(t, func(*testing.T) {
		var sleepers sync.WaitGroup
		for range 10 {
			sleepers.Go(func() { virtualtime.Sleep(time.Second) })
		}
		sleepers.Wait()
	})
}
