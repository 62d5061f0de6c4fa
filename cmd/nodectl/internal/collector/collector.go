// Package collector adapts Go's garbage collector to the load of the process.
package collector

import (
	"runtime/debug"
	"runtime/metrics"
	"time"
)

const (
	// defaultPercent is Go's default for GOGC: garbage is collected when there is as much of it as
	// there are live objects.
	defaultPercent = 100
	// busyGarbage is how much garbage a busy process collects at a time, in bytes. The live objects of
	// an agent or a node with few keys take less, so it would collect dozens of times a second.
	busyGarbage = 32 << 20
	// busyCycles is after how many collections in a second a process counts as busy. It stays so until there has
	// been none for busySeconds: memory that is returned between two bursts costs a page fault for each page.
	busyCycles, busySeconds = 4, 10
	// idlePercent is for a process whose live objects take largeHeap bytes or more, and which has allocated less than
	// idleBytes in each of idleSeconds. Under load it would take half of the processor time.
	idlePercent, largeHeap = 20, 128 << 20
	idleBytes, idleSeconds = 8 << 20, 30
)

// collector chooses the setting for GOGC.
type collector struct {
	percent        int
	secondsIdle    int // seconds
	secondsSinceGC int // seconds without a collection
}

// update is told how many collections there were in the last second, and how many bytes were allocated. A raised
// setting is a multiple of defaultPercent, so that it seldom changes: each change stops the program for a moment.
func (c *collector) update(cycles, allocated, live uint64) {
	if c.secondsIdle++; allocated >= idleBytes {
		c.secondsIdle = 0
	}
	if c.secondsSinceGC++; cycles > 0 {
		c.secondsSinceGC = 0
	}
	switch {
	case live >= largeHeap && c.secondsIdle >= idleSeconds:
		c.percent = idlePercent
	case cycles < busyCycles && (c.percent <= defaultPercent || c.secondsSinceGC >= busySeconds):
		c.percent = defaultPercent
	default:
		c.percent = defaultPercent * max(1, int(busyGarbage/max(live, 1<<20)))
	}
}

// Tune saves a busy process processor time, and a calm one with many keys memory. It never returns.
func Tune() {
	samples := []metrics.Sample{
		{Name: "/gc/cycles/automatic:gc-cycles"}, {Name: "/gc/heap/allocs:bytes"}, {Name: "/gc/heap/live:bytes"},
	}
	metrics.Read(samples)
	c := collector{percent: defaultPercent}
	time.Sleep(time.Second - time.Duration(time.Now().Nanosecond())) // a node wakes at whole seconds anyway
	for range time.Tick(time.Second) {
		percent, cycles, allocated := c.percent, samples[0].Value.Uint64(), samples[1].Value.Uint64()
		metrics.Read(samples)
		c.update(samples[0].Value.Uint64()-cycles, samples[1].Value.Uint64()-allocated, samples[2].Value.Uint64())
		if c.percent == percent {
			continue
		}
		if debug.SetGCPercent(c.percent); c.percent == idlePercent {
			debug.FreeOSMemory()
		}
	}
}
