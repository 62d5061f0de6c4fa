package balance

import (
	"sync/atomic"
	"time"
)

// Deviation is by how much longer operations usually take than expected. On a busy machine that is much,
// and does not mean that a device is late.
type Deviation struct{ average atomic.Int64 }

// maxDeviation bounds what one operation adds: a device that was late is no reason to wait for others.
const maxDeviation = 100 * time.Millisecond

// Add takes an operation into account that took this much longer than expected, or less if negative.
func (d *Deviation) Add(excess time.Duration) {
	last := d.average.Load()
	d.average.Store(last + (int64(min(max(excess, 0), maxDeviation))-last)/8) // a lost update does no harm
}

// Average returns the average of the recent ones.
func (d *Deviation) Average() time.Duration { return time.Duration(d.average.Load()) }
