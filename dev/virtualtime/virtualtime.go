// Package virtualtime lets tests wait in a testing/synctest bubble without racing the product's timers.
package virtualtime

import (
	"testing"
	"testing/synctest"
	"time"
)

// InUse reports whether the caller runs in a bubble. The date does not show that, since a test can advance the clock
// to any year. But only the real clock has a monotonic reading, which Round(0) strips.
func InUse() bool {
	now := time.Now()
	return now == now.Round(0)
}

// Sleep is time.Sleep. In a bubble it then waits until all other goroutines are blocked. Timers that
// end at the same instant run side by side, so the caller could otherwise see their work half done.
func Sleep(d time.Duration) {
	time.Sleep(d)
	if InUse() {
		defer func() { _ = recover() }() // Wait panics while another goroutine waits
		synctest.Wait()
	}
}

// WantWithin fails the test unless call succeeds within limit. Call it only in a bubble, where a busy machine cannot
// delay the call.
func WantWithin(t testing.TB, what string, limit time.Duration, call func() error) {
	t.Helper()
	start := time.Now()
	err := call()
	took := time.Since(start)
	t.Logf("%s: %v", what, took)
	if err != nil || took > limit {
		t.Errorf("%s took %v, want at most %v; error: %v", what, took, limit, err)
	}
}
