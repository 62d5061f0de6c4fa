//go:build seeded

package simulation_test

import (
	"runtime"
	"runtime/debug"
)

// heapLimit is the size at which the collector runs in the middle of a run, which then may not repeat.
const heapLimit = 3 << 30

func init() {
	runtime.GOMAXPROCS(1)
	debug.SetGCPercent(-1)
	debug.SetMemoryLimit(heapLimit)
	goTest = "go run ./dev/seeded"
	seedRuntime = func(seed uint64) func() {
		runtime.GC()
		runtime.GC() // the second one empties every sync.Pool
		runtime.Seed(seed)
		return func() { runtime.Seed(0) }
	}
}
