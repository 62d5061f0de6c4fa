package helper

import "time"

const (
	failFastAfter   = 3                      // crashes in a row after which calls still wait for a new start
	minRestartDelay = 100 * time.Millisecond // before the second start; doubles with each crash
	maxRestartDelay = 30 * time.Second
	stableUptime    = 10 * time.Second // a process that lived longer starts a new count
)

// crashBackoff counts how often a helper died by itself in a row.
type crashBackoff struct {
	count    int
	lastErr  error
	lastTime time.Time
}

// record counts the end of a process that lived for this long.
func (c *crashBackoff) record(uptime time.Duration, err error, now time.Time) {
	if uptime > stableUptime {
		c.count = 0
	}
	c.count++
	c.lastErr, c.lastTime = err, now
}

// restartDelay returns how long to wait before the next start, or refuses the start.
func (c *crashBackoff) restartDelay(service string, now time.Time) (time.Duration, error) {
	if c.count == 0 {
		return 0, nil
	}
	pause := maxRestartDelay
	if doubled := c.count - 1; doubled < 9 {
		pause = min(minRestartDelay<<doubled, maxRestartDelay)
	}
	left := c.lastTime.Add(pause).Sub(now)
	if left > 0 && c.count > failFastAfter {
		return 0, &CrashError{Service: service, Crashes: c.count, Pause: left, Last: c.lastErr}
	}
	return left, nil
}
