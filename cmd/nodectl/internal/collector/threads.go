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

// threads chooses between one thread and Go's default.
type threads struct {
	remaining int // seconds of light load until one thread is enough
}

func (t *threads) many() bool { return t.remaining > 0 }

// after is told how many cores the process has used in the last second, and how many goroutines it has.
func (t *threads) after(load float64, goroutines int) {
	if goroutines >= manyGoroutines || load >= fullLoad || t.many() && load >= lightLoad {
		t.remaining = lightSeconds
	} else if t.many() {
		t.remaining--
	}
}

// LimitThreads runs all goroutines on one thread while that is enough. With more, each goroutine that becomes ready
// wakes another thread, which mostly finds no work. It is not for a node, whose threads wait for the disk and whose
// limits follow GOMAXPROCS. It never returns.
func LimitThreads() {
	var t threads
	runtime.GOMAXPROCS(1)
	for {
		many, used, began := t.many(), processorTime(), time.Now()
		time.Sleep(time.Second)
		t.after(float64(processorTime()-used)/float64(time.Since(began)), runtime.NumGoroutine())
		if t.many() && !many {
			runtime.SetDefaultGOMAXPROCS()
		} else if many && !t.many() {
			runtime.GOMAXPROCS(1)
		}
	}
}

func processorTime() time.Duration {
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // it fails only for invalid arguments
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
