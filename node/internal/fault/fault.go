//go:build faults

// Package fault lets a test kill or suspend the process at a named point in the code, a failpoint. It is
// active only in builds with the tag "faults". The environment variable
//
//	KEYCUSTODIAN_CRASH=FILE
//
// names a file to which the test writes an order of the form "COUNT SIGNAL POINT", without a newline.
// When the process reaches POINT for the COUNT'th time since the order appeared, it removes the file and
// sends itself the signal: 9 (SIGKILL) or 19 (SIGSTOP).
//
// Each call to [Failpoint] defines a point. The points include the steps of a ceremony, and these:
//
//	before write FILE, after write FILE    a file in the data directory; likewise append and remove
//	after Generate, after Unwrap,
//	after Delete                           the device has returned from that operation
//	appended COMMAND                       the command is in the local log, but may not be committed
//	applied COMMAND                        the command is committed and applied to the local state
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
	last string // the order that is being counted down
	left int    // how many more times its point must be reached
}

// Failpoint kills or suspends the process if a test has requested that for the given point.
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
	if n, _ := fmt.Sscanf(string(order), "%d %d", &count, &signal); n != 2 ||
		string(order) != fmt.Sprintf("%d %d %s", count, signal, point) {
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
