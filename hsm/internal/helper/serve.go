package helper

import (
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// serve is the main function of a helper process, and returns its exit code. Over the control socket, the parent
// passes further sockets, called lanes, which carry the requests. serve returns when the parent closes the control
// socket, even if a request is in progress.
func serve(service func() Handler) int {
	const exitStartFailed = 2
	closeInheritedFDs()
	syscall.CloseOnExec(controlFD)
	if err := secret.HardenProcess(); err != nil {
		fmt.Fprintln(os.Stderr, "helper:", err)
		return exitStartFailed
	}
	// A signal to all processes of a system service or a terminal is meant for the parent, which then stops this
	// process. SIGPIPE is raised if a library writes to a log whose reader has exited.
	signal.Ignore(syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGPIPE)
	handle := service()
	control := endpoint{os.NewFile(controlFD, "parent")}
	if _, err := control.Write([]byte{readyByte}); err != nil {
		return exitStartFailed
	}
	ended := make(chan struct{})
	// serve runs inside an init function, whose goroutine is locked to its thread. That makes context switches
	// expensive, so accept the lanes in a new goroutine.
	go func() {
		defer close(ended)
		for {
			lane, err := receiveFD(control)
			if err != nil {
				return
			}
			go serveLane(lane, handle)
		}
	}()
	<-ended
	return 0
}

// serveLane serves the requests on a lane in order. It blocks in the kernel, which wakes only this goroutine's thread.
// If requests arrive in a batch, their responses are also sent in a batch.
func serveLane(lane *os.File, handle Handler) {
	defer lane.Close()
	in, out := newReader(lane), newWriter(lane)
	var y yielder
	for {
		request, err := in.next()
		if err != nil {
			return
		}
		response := handle(request)
		secret.Wipe(request)
		err = out.add(response)
		secret.Wipe(response)
		if err == nil && !in.hasBuffered() { // this was the last request of its batch
			err = out.flush()
		}
		if err != nil { // the parent has closed the lane
			return
		}
		// To the Go runtime, a goroutine that only blocks in the kernel and calls C appears to run continuously.
		// The runtime then takes its processor away at every system call, which is slow. Yield now and then to
		// prevent that.
		y.maybeYield(false /* force */)
	}
}
