package balance

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
)

var work = OperationKind{Verb: fsm.Sign}

// serve lets callers do operations for a while in a device that does this many at a time, and returns
// how many it did a second.
func serve(q *Queue, width, callers int, takes, lasts time.Duration) float64 {
	places, ended := make(chan struct{}, width), make(chan int)
	ctx, cancel := context.WithTimeout(context.Background(), lasts)
	defer cancel()
	for range callers {
		go func() {
			done := 0
			for {
				t, err := q.Acquire(ctx, work)
				if err != nil {
					ended <- done
					return
				}
				places <- struct{}{}
				time.Sleep(takes)
				<-places
				t.Release(Succeeded)
				done++
			}
		}()
	}
	all := 0
	for range callers {
		all += <-ended
	}
	return float64(all) / lasts.Seconds()
}

// A queue finds out how many operations a device does at a time, also if that changes.
func TestWidthIsFound(t *testing.T) {
	testtier.Long(t)
	for _, width := range []int{1, 2, 3, 5, 16} {
		t.Run(fmt.Sprint(width), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				const takes = 20 * time.Millisecond
				q := NewQueue()
				serve(q, width, 40, takes, 5*time.Second)
				got, could := serve(q, width, 40, takes, 5*time.Minute), float64(width)/takes.Seconds()
				if got < 0.97*could {
					t.Errorf("%.0f operations a second, and the device can do %.0f", got, could)
				}
				if l := q.Load(work); l.Concurrency < width || l.Concurrency > width+1 {
					t.Errorf("the queue lets %d in", l.Concurrency)
				}
				serve(q, 1, 40, takes, 20*time.Minute) // other users have taken the remaining places
				if l := q.Load(work); l.Concurrency != 1 {
					t.Errorf("the device does one at a time now, and the queue lets %d in", l.Concurrency)
				}
			})
		})
	}
}

// A device that first had to load a key is not taken for one that does several operations at a time.
func TestALoadIsNoWidth(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := NewQueue()
		for range 3 {
			serve(q, 1, 3, 2*time.Second, 10*time.Second)
			serve(q, 1, 40, 30*time.Millisecond, 20*time.Second)
			if l := q.Load(work); l.Concurrency != 1 {
				t.Fatalf("the queue lets %d in", l.Concurrency)
			}
			virtualtime.Sleep(time.Hour)
		}
	})
}

// An operation that waits can be cancelled, and the next one takes its place.
func TestAWaitIsCancelled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := NewQueue()
		first, err := q.Acquire(t.Context(), work)
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		cancelled, next := make(chan error), make(chan error)
		go func() { _, err := q.Acquire(ctx, work); cancelled <- err }()
		synctest.Wait()
		go func() { _, err := q.Acquire(t.Context(), work); next <- err }()
		synctest.Wait()
		cancel()
		if err := <-cancelled; err != context.Canceled {
			t.Error(err)
		}
		first.Release(Succeeded)
		if err := <-next; err != nil {
			t.Error(err)
		}
		if l := q.Load(work); l.Waiting != 0 || l.InFlight != 1 {
			t.Errorf("%d wait, %d are in the device", l.Waiting, l.InFlight)
		}
	})
}

// One long operation does not make a device slow, and a device that is slow is believed to be soon.
func TestTimes(t *testing.T) {
	all, now := durationTable{}, time.Now()
	all.add(work, 30*time.Millisecond, now)
	all.add(work, time.Minute, now)
	all.add(work, time.Minute, now.Add(2*measurementTTL)) // it may be the first one for a long time
	if took, _ := all.lookup(work, now); took > 80*time.Millisecond {
		t.Errorf("after two long operations: %v", took)
	}
	for range 20 {
		all.add(work, 500*time.Millisecond, now)
	}
	if took, _ := all.lookup(work, now); took < 400*time.Millisecond {
		t.Errorf("after 20 slow ones: %v", took)
	}
	if _, recent := all.lookup(work, now.Add(2*measurementTTL)); recent {
		t.Error("an old measurement is believed")
	}
}

func TestASlowAnswerLengthensTheTimeoutOnlyUpToALimit(t *testing.T) {
	for took, want := range map[time.Duration]time.Duration{time.Second: 2 * time.Second, time.Minute: maxTimeout} {
		if got := (Load{LastDuration: took}).Timeout(); got != want {
			t.Errorf("after %v: %v, want %v", took, got, want)
		}
	}
}
