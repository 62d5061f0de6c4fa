package device

import "time"

const (
	// createsPause is how long no key must have been made before this device loads those of other
	// devices.
	createsPause = 250 * time.Millisecond
	// maxLate is the longest time for which keys are not loaded because others are made.
	maxLate = 30 * time.Second
)

// newKeys says when this device loads the versions that other devices have just made: not while
// more keys are being made. Loading and proving them takes about a quarter of the processor time of a
// create. Nobody waits for it, except where the key's policy asks for more copies: such versions
// never wait. A use of a key loads it at once.
type newKeys struct {
	since time.Time // when the first of those that wait was made
	last  time.Time // when the newest version was made
	many  bool      // more versions were made shortly before that one
}

// note is told that versions were made just now. waiting says whether earlier ones still wait.
func (n *newKeys) note(made int, waiting bool) {
	now := time.Now()
	n.many, n.last = made > 1 || now.Sub(n.last) < createsPause, now
	if !waiting {
		n.since = now
	}
}

// left returns how long the versions must wait; 0: they may be loaded.
func (n *newKeys) left() time.Duration {
	if !n.many {
		return 0
	}
	return max(0, min(createsPause-time.Since(n.last), maxLate-time.Since(n.since)))
}
