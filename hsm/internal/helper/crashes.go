package helper

import "time"

const (
	failFastAfter   = 3                      // after more consecutive crashes, calls do not wait for a restart
	minRestartDelay = 100 * time.Millisecond // the delay after one crash, which doubles with each further one
	maxRestartDelay = 30 * time.Second
	stableUptime    = 10 * time.Second // a process that runs for longer resets the crash count
)

// crashBackoff counts a helper's consecutive crashes and failed starts, and delays its restart exponentially.
type crashBackoff struct {
	count    int
	lastErr  error
	lastTime time.Time
}

// record counts the crash of a process that had run for uptime.
func (c *crashBackoff) record(uptime time.Duration, err error, now time.Time) {
	if uptime > stableUptime {
		c.count = 0
	}
	c.count++
	c.lastErr, c.lastTime = err, now
}

// restartDelay returns how long to wait before the next start. The result is zero or negative if there is no need to
// wait. After more than failFastAfter crashes, it returns a *CrashError in place of a positive delay.
func (c *crashBackoff) restartDelay(service string, now time.Time) (time.Duration, error) {
	if c.count == 0 {
		return 0, nil
	}
	pause := maxRestartDelay
	if doubled := c.count - 1; doubled < 9 { // nine doublings exceed the maximum, and many more would overflow
		pause = min(minRestartDelay<<doubled, maxRestartDelay)
	}
	left := c.lastTime.Add(pause).Sub(now)
	if left > 0 && c.count > failFastAfter {
		return 0, &CrashError{Service: service, Crashes: c.count, Pause: left, Last: c.lastErr}
	}
	return left, nil
}
