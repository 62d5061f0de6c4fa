package collector

import (
	"runtime"
	"syscall"
	"time"
)

// A process gets all cores after a second in which it has used fullLoad of one. It goes back to one thread after
// lightSeconds below lightLoad.
const fullLoad, lightLoad, lightSeconds = 0.8, 0.7, 10

// manyGoroutines also gets it all cores. An agent has one for each connection and each call. The saving was
// measured only with few callers.
const manyGoroutines = 32

// threadLimiter chooses between one thread and Go's default.
type threadLimiter struct {
	remaining int // seconds of light load until one thread is enough
}

func (t *threadLimiter) needsAllCores() bool { return t.remaining > 0 }

// update is told how many cores the process has used in the last second, and how many goroutines it has.
func (t *threadLimiter) update(load float64, goroutines int) {
	if goroutines >= manyGoroutines || load >= fullLoad || t.needsAllCores() && load >= lightLoad {
		t.remaining = lightSeconds
	} else if t.needsAllCores() {
		t.remaining--
	}
}

// LimitThreads runs all goroutines on one thread while that is enough. With more, each goroutine that becomes ready
// wakes another thread, which mostly finds no work. It is not for a node, whose threads wait for the disk and whose
// limits follow GOMAXPROCS. It never returns.
func LimitThreads() {
	var t threadLimiter
	runtime.GOMAXPROCS(1)
	for {
		hadAllCores, startCPU, start := t.needsAllCores(), cpuTime(), time.Now()
		time.Sleep(time.Second)
		t.update(float64(cpuTime()-startCPU)/float64(time.Since(start)), runtime.NumGoroutine())
		if t.needsAllCores() && !hadAllCores {
			runtime.SetDefaultGOMAXPROCS()
		} else if hadAllCores && !t.needsAllCores() {
			runtime.GOMAXPROCS(1)
		}
	}
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // it fails only for invalid arguments
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
