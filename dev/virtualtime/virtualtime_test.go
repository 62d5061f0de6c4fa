package virtualtime_test

import (
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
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

// A test may advance the clock of its bubble to the real date, and beyond it.
func TestInUseAtAnyDate(t *testing.T) {
	if virtualtime.InUse() {
		t.Error("InUse is true outside a bubble")
	}
	synctest.Test(t, func(t *testing.T) {
		for range 10 {
			if !virtualtime.InUse() {
				t.Errorf("InUse is false in a bubble at %v", time.Now())
			}
			time.Sleep(10 * 365 * 24 * time.Hour)
		}
	})
}
