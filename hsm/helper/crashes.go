package helper

import "time"

const (
	crashesToWaitFor = 3                      // crashes in a row after which calls still wait for a new start
	firstPause       = 100 * time.Millisecond // before the second start; doubles with each crash
	longestPause     = 30 * time.Second
	calm             = 10 * time.Second // a process that lived longer starts a new count
)

// crashes counts how often a helper died by itself in a row.
type crashes struct {
	count int
	last  error
	at    time.Time
}

// add counts the end of a process that lived for this long.
func (c *crashes) add(lived time.Duration, err error, now time.Time) {
	if lived > calm {
		c.count = 0
	}
	c.count++
	c.last, c.at = err, now
}

// pause returns how long to wait before the next start, or refuses the start.
func (c *crashes) pause(service string, now time.Time) (time.Duration, error) {
	if c.count == 0 {
		return 0, nil
	}
	pause := longestPause
	if doubled := c.count - 1; doubled < 9 {
		pause = min(firstPause<<doubled, longestPause)
	}
	left := c.at.Add(pause).Sub(now)
	if left > 0 && c.count > crashesToWaitFor {
		return 0, &CrashError{Service: service, Crashes: c.count, Pause: left, Last: c.last}
	}
	return left, nil
}
