package main

import (
	"runtime/debug"
	"runtime/metrics"
	"time"
)

const (
	// usualPercent is Go's default for GOGC: garbage is collected when there is as much of it as
	// there are live objects.
	usualPercent = 100
	// busyGarbage is how much garbage a busy process collects at a time, in bytes. The live objects of
	// an agent or a node with few keys take less, so it would collect dozens of times a second.
	busyGarbage = 32 << 20
	// busyCycles is after how many collections in a second a process counts as busy.
	busyCycles = 4
	// largePercent is for a process whose live objects take largeHeap bytes or more. Most of these are keys, which
	// have few pointers, so a collection costs little.
	largePercent, largeHeap = 25, 128 << 20
)

// collectorPercent returns the setting for GOGC after a second in which there were so many
// collections. It keeps a raised setting as long as there is at least one. A raised setting is a
// multiple of usualPercent, so that it seldom changes: each change stops the program for a moment.
func collectorPercent(percent int, cycles, live uint64) int {
	if live >= largeHeap {
		return largePercent
	}
	if cycles < busyCycles && (percent <= usualPercent || cycles == 0) {
		return usualPercent
	}
	return usualPercent * max(1, int(busyGarbage/max(live, 1<<20)))
}

// tuneCollector saves a busy process processor time, and one with many keys memory. It never returns.
func tuneCollector() {
	figures := []metrics.Sample{{Name: "/gc/cycles/automatic:gc-cycles"}, {Name: "/gc/heap/live:bytes"}}
	metrics.Read(figures)
	percent := usualPercent
	for range time.Tick(time.Second) {
		before := figures[0].Value
		metrics.Read(figures)
		next := collectorPercent(percent, figures[0].Value.Uint64()-before.Uint64(), figures[1].Value.Uint64())
		if next != percent {
			debug.SetGCPercent(next)
			percent = next
		}
	}
}
