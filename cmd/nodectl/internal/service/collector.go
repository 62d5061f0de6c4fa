package service

import (
	"runtime/debug"
	"runtime/metrics"
	"time"
)

const (
	// defaultPercent is Go's default GOGC: a collection runs when there is as much garbage as live heap.
	defaultPercent = 100

	// busyGarbage is roughly how many bytes of garbage a busy process accumulates between collections. An agent, or a
	// node with few keys, has a smaller live heap, and would otherwise collect dozens of times a second.
	busyGarbage = 32 << 20

	// A process becomes busy after busyCycles collections in one second, and stays busy until busySeconds pass without
	// a collection. Memory returned to the system between two bursts would cost a page fault for each page.
	busyCycles, busySeconds = 4, 10

	// idlePercent is the GOGC for a process with at least largeHeap live bytes that has allocated less than idleBytes
	// in each of the last idleSeconds seconds. Under load, this setting would spend half of the CPU time on collection.
	idlePercent, largeHeap = 20, 128 << 20
	idleBytes, idleSeconds = 8 << 20, 30
)

// gcTuner chooses the setting for GOGC.
type gcTuner struct {
	percent        int // the chosen GOGC value
	secondsIdle    int // consecutive seconds with less than idleBytes allocated
	secondsSinceGC int // consecutive seconds without a collection
}

// update sets c.percent from the number of collections and allocated bytes in the last second, and the size of the live
// heap. A raised value is a multiple of defaultPercent so that it seldom changes: each change briefly stops the world.
func (c *gcTuner) update(cycles, allocated, live uint64) {
	c.secondsIdle++
	if allocated >= idleBytes {
		c.secondsIdle = 0
	}
	c.secondsSinceGC++
	if cycles > 0 {
		c.secondsSinceGC = 0
	}

	wasBusy := c.percent > defaultPercent
	switch {
	case live >= largeHeap && c.secondsIdle >= idleSeconds:
		c.percent = idlePercent
	case cycles >= busyCycles || (wasBusy && c.secondsSinceGC < busySeconds):
		// Allow about busyGarbage bytes between collections. A live heap below 1 MiB counts as 1 MiB, to bound GOGC.
		c.percent = defaultPercent * max(1, int(busyGarbage/max(live, 1<<20)))
	default:
		c.percent = defaultPercent
	}
}

// TuneCollector adjusts GOGC once a second, to save CPU time while the process is busy, and memory while it is idle
// with a large heap. It never returns.
func TuneCollector() {
	samples := []metrics.Sample{
		{Name: "/gc/cycles/automatic:gc-cycles"}, {Name: "/gc/heap/allocs:bytes"}, {Name: "/gc/heap/live:bytes"},
	}
	cycles, allocated, live := &samples[0].Value, &samples[1].Value, &samples[2].Value
	metrics.Read(samples)
	c := gcTuner{percent: defaultPercent}
	// Align the ticks with whole seconds, at which a node wakes anyway, so that they cause no additional wake-ups.
	time.Sleep(time.Second - time.Duration(time.Now().Nanosecond()))
	for range time.Tick(time.Second) {
		prevPercent, prevCycles, prevAllocated := c.percent, cycles.Uint64(), allocated.Uint64()
		metrics.Read(samples)
		c.update(cycles.Uint64()-prevCycles, allocated.Uint64()-prevAllocated, live.Uint64())
		if c.percent == prevPercent {
			continue
		}
		debug.SetGCPercent(c.percent)
		if c.percent == idlePercent {
			debug.FreeOSMemory()
		}
	}
}
