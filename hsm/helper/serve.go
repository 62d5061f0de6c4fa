package helper

import (
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// serve is the main function of a helper process, and returns its exit code. It returns when the parent closes the
// control socket, even if a request is in progress.
func serve(service func() Handler) int {
	closeInheritedFDs()
	syscall.CloseOnExec(controlFD)
	if err := secret.HardenProcess(); err != nil {
		fmt.Fprintln(os.Stderr, "helper:", err)
		return 2
	}
	// A signal to all processes of a system service or a terminal is meant for the parent, which then stops this
	// process. SIGPIPE is raised if a library writes to a log whose reader has exited.
	signal.Ignore(syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGPIPE)
	handle := service()
	control := endpoint{os.NewFile(controlFD, "parent")}
	if _, err := control.Write([]byte{readyByte}); err != nil {
		return 2
	}
	ended := make(chan struct{})
	// Use a new goroutine: the current one is locked to its thread during init, which makes context switches expensive.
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
	for y := yielder(0); ; y.maybeYield(false) {
		request, err := in.next()
		if err != nil {
			return
		}
		answer := handle(request)
		secret.Wipe(request)
		err = out.add(answer)
		secret.Wipe(answer)
		if err == nil && !in.hasBuffered() {
			err = out.flush()
		}
		if err != nil { // the parent has gone
			return
		}
	}
}
