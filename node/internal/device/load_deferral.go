package device

import "time"

const (
	// creationQuietPeriod is how long no key must have been made before this device loads those of other
	// devices.
	creationQuietPeriod = 250 * time.Millisecond
	// maxLoadDeferral is the longest time for which keys are not loaded because others are made.
	maxLoadDeferral = 30 * time.Second
)

// loadDeferral says when this device loads the versions that other devices have just made: not while
// more keys are being made. Loading and proving them takes about a quarter of the processor time of a
// create. Nobody waits for it, except where the key's policy asks for more copies: such versions
// never wait. A use of a key loads it at once.
type loadDeferral struct {
	firstCreatedAt time.Time // when the first of those that wait was made
	lastCreatedAt  time.Time // when the newest version was made
	inBurst        bool      // more versions were made shortly before that one
}

// recordCreated is told that versions were made just now. waiting says whether earlier ones still wait.
func (n *loadDeferral) recordCreated(made int, waiting bool) {
	now := time.Now()
	n.inBurst, n.lastCreatedAt = made > 1 || now.Sub(n.lastCreatedAt) < creationQuietPeriod, now
	if !waiting {
		n.firstCreatedAt = now
	}
}

// remaining returns how long the versions must wait; 0: they may be loaded.
func (n *loadDeferral) remaining() time.Duration {
	if !n.inBurst {
		return 0
	}
	return max(0, min(creationQuietPeriod-time.Since(n.lastCreatedAt), maxLoadDeferral-time.Since(n.firstCreatedAt)))
}
