package device

import "time"

const (
	// creationQuietPeriod is how long key creation must pause for a burst to count as over.
	creationQuietPeriod = 250 * time.Millisecond

	// maxLoadDeferral is the longest time for which a burst can defer loads.
	maxLoadDeferral = 30 * time.Second
)

// A loadDeferral decides when the node loads the keys that other nodes have just created.
//
// The node normally loads each new key version into its own device in the background. During a
// burst of key creations, this work would take processor time from the creations, although nobody is
// waiting for it. Such loads are therefore deferred until the burst is over, or for at most
// maxLoadDeferral. A single new version is not a burst.
//
// Urgent loads bypass the deferral, such as those for a key operation, and those of a new version that
// is in fewer devices than [RequiredCopies] specifies.
type loadDeferral struct {
	firstCreatedAt time.Time // when the oldest deferred version was seen
	lastCreatedAt  time.Time // when the newest version was seen
	inBurst        bool      // whether the newest version came with, or closely followed, another
}

// recordCreated records that count new versions have just appeared. hasDeferred indicates whether
// earlier versions are still waiting to be loaded.
func (d *loadDeferral) recordCreated(count int, hasDeferred bool) {
	now := time.Now()
	d.inBurst = count > 1 || now.Sub(d.lastCreatedAt) < creationQuietPeriod
	d.lastCreatedAt = now
	if !hasDeferred {
		d.firstCreatedAt = now
	}
}

// remaining returns how much longer the deferred versions must wait, or 0 if they may be loaded now.
func (d *loadDeferral) remaining() time.Duration {
	if !d.inBurst {
		return 0
	}
	untilQuiet := creationQuietPeriod - time.Since(d.lastCreatedAt)
	untilLimit := maxLoadDeferral - time.Since(d.firstCreatedAt)
	return max(0, min(untilQuiet, untilLimit))
}
