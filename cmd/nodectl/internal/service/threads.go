package service

import (
	"runtime"
	"syscall"
	"time"
)

// Load is measured in cores. A process switches to all cores after one second at fullLoad or above, and returns to one
// thread after lightSeconds seconds below lightLoad.
const fullLoad, lightLoad, lightSeconds = 0.8, 0.7, 10

// manyGoroutines is the number of goroutines at which a process uses all cores regardless of load, because the benefit
// of a single thread was measured only with few callers. An agent has a goroutine for each connection and each call.
const manyGoroutines = 32

// threadLimiter chooses between one thread and Go's default.
type threadLimiter struct {
	remaining int // seconds of light load until one thread is enough
}

func (t *threadLimiter) needsAllCores() bool { return t.remaining > 0 }

// update records the load during the last second and the current number of goroutines.
func (t *threadLimiter) update(load float64, goroutines int) {
	loaded := load >= fullLoad || (t.needsAllCores() && load >= lightLoad)
	if goroutines >= manyGoroutines || loaded {
		t.remaining = lightSeconds
	} else if t.needsAllCores() {
		t.remaining--
	}
}

// LimitThreads sets GOMAXPROCS to 1 while the load is light. With a higher value, each goroutine that becomes runnable
// wakes another thread, which usually finds no work. A node must not use LimitThreads, because its threads block on the
// disk and its limits are derived from GOMAXPROCS. LimitThreads never returns.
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
