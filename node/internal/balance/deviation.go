package balance

import (
	"sync/atomic"
	"time"
)

// Deviation tracks how much longer than expected operations usually take. On a busy machine the excess can be large
// even though no device is slow. The zero value is ready for concurrent use.
type Deviation struct{ average atomic.Int64 }

// maxDeviation caps a single sample, so that one slow device does not lengthen the wait for the others.
const maxDeviation = 100 * time.Millisecond

// Add records that an operation took excess longer than expected. A negative excess counts as zero.
func (d *Deviation) Add(excess time.Duration) {
	sample := int64(min(max(excess, 0), maxDeviation))
	last := d.average.Load()
	d.average.Store(last + (sample-last)/8) // may overwrite a concurrent Add, which only loses one sample
}

// Average returns the moving average of the samples, in which the newest has a weight of 1/8.
func (d *Deviation) Average() time.Duration { return time.Duration(d.average.Load()) }
