//go:build faults

// Package fault kills or stops the process at an exact point, in a build with the tag "faults" and
// if a test has ordered it:
//
//	KEYCUSTODIAN_CRASH=FILE
//
// names a file with an order: "COUNT SIGNAL POINT". When the process reaches the point for the
// COUNT'th time since the order was first seen, it removes the file and sends itself the signal
// (9: it dies; 19: it stops). The points are the calls of Reach, among them the steps of a
// ceremony, and
//
//	before write FILE, after write FILE    of the data folder, likewise append and remove
//	after Generate, after Unwrap,
//	after Delete                           of the device
//	appended COMMAND                       to the log here, not known to be committed
//	applied COMMAND                        committed, and in the state here
package fault

import (
	"fmt"
	"os"
	"sync"
	"syscall"
)

const crashOrder = "KEYCUSTODIAN_CRASH"

var orders struct {
	sync.Mutex
	last string // the order for which left counts
	left int
}

// Failpoint kills or stops the process if a test has ordered that for this point.
func Failpoint(point string) {
	file := os.Getenv(crashOrder)
	if file == "" {
		return
	}
	orders.Lock()
	defer orders.Unlock()
	order, err := os.ReadFile(file)
	if err != nil {
		return // there is no order
	}
	var count, signal int
	if n, _ := fmt.Sscanf(string(order), "%d %d", &count, &signal); n != 2 || string(order) != fmt.Sprintf("%d %d %s", count, signal, point) {
		return
	}
	if orders.last != string(order) {
		orders.last, orders.left = string(order), count
	}
	if orders.left--; orders.left > 0 {
		return
	}
	orders.last = ""
	if os.Remove(file) != nil {
		return
	}
	syscall.Kill(os.Getpid(), syscall.Signal(signal))
	if syscall.Signal(signal) == syscall.SIGKILL {
		select {} // nothing may happen after this point
	}
}
