//go:build faults

// Package fault lets a test kill or suspend the process at a named point in the code, a failpoint. It is
// active only in builds with the tag "faults". The environment variable
//
//	KEYCUSTODIAN_CRASH=FILE
//
// names a file to which the test writes a crash request of the form "COUNT SIGNAL POINT", without a
// newline. When the process reaches POINT for the COUNT'th time since the request appeared, it removes the
// file and sends itself the signal: 9 (SIGKILL) or 19 (SIGSTOP).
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

// crashFileEnv is the environment variable that names the file with the crash request.
const crashFileEnv = "KEYCUSTODIAN_CRASH"

// countdown tracks the progress of the current crash request.
var countdown struct {
	sync.Mutex
	request   string // the text of the request; empty if none is being counted down
	remaining int    // how many more times the request's point must be reached
}

// Failpoint kills or suspends the process if a test has requested that for the given point.
func Failpoint(point string) {
	path := os.Getenv(crashFileEnv)
	if path == "" {
		return
	}
	countdown.Lock()
	defer countdown.Unlock()
	content, err := os.ReadFile(path)
	if err != nil {
		return // there is no request
	}
	request := string(content)
	var count, signal int
	if n, _ := fmt.Sscanf(request, "%d %d", &count, &signal); n != 2 {
		return // the request is malformed
	}
	// The name of a point can contain spaces, at which Sscanf would stop, so compare the whole text.
	if request != fmt.Sprintf("%d %d %s", count, signal, point) {
		return
	}

	if countdown.request != request {
		countdown.request = request
		countdown.remaining = count
	}
	countdown.remaining--
	if countdown.remaining > 0 {
		return
	}

	// Consume the request, so that it does not fire again after the process resumes or restarts.
	countdown.request = ""
	if err := os.Remove(path); err != nil {
		return
	}
	syscall.Kill(os.Getpid(), syscall.Signal(signal))
	if syscall.Signal(signal) == syscall.SIGKILL {
		select {} // the caller must not continue while the signal is being delivered
	}
}
