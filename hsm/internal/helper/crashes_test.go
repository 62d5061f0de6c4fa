package helper

import (
	"errors"
	"io"
	"testing"
	"time"
)

// The pause doubles with each crash. Calls wait for the first three pauses, and are refused
// during later ones.
func TestPausesAfterCrashes(t *testing.T) {
	var c crashBackoff
	now := time.Now()
	for _, want := range []time.Duration{100 * time.Millisecond, 200 * time.Millisecond, 400 * time.Millisecond} {
		c.record(0, io.EOF, now)
		if pause, err := c.restartDelay("test", now); pause != want || err != nil {
			t.Errorf("after %d crashes: %v, %v; want %v", c.count, pause, err, want)
		}
	}
	c.record(0, io.EOF, now)
	var refused *CrashError
	if _, err := c.restartDelay("test", now); !errors.As(err, &refused) || refused.Crashes != 4 || refused.Pause != 800*time.Millisecond {
		t.Errorf("after four crashes: %v", err)
	}
	if pause, err := c.restartDelay("test", now.Add(800*time.Millisecond)); pause > 0 || err != nil {
		t.Errorf("after the pause: %v, %v", pause, err)
	}
}
