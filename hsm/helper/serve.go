package helper

import (
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// serve runs a helper and returns its exit code. It ends when the parent closes the
// connection, even during a request.
func serve(service func() Handler) int {
	closeInheritedFDs()
	syscall.CloseOnExec(controlFD)
	if err := secret.HardenProcess(); err != nil {
		fmt.Fprintln(os.Stderr, "helper:", err)
		return 2
	}
	// A signal to all processes of a service or of a terminal is meant for the parent,
	// which then ends this process. SIGPIPE comes if a library writes to a log whose reader has gone.
	signal.Ignore(syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGPIPE)
	handle := service()
	control := endpoint{os.NewFile(controlFD, "parent")}
	if _, err := control.Write([]byte{readyByte}); err != nil {
		return 2
	}
	ended := make(chan struct{})
	// This goroutine is locked to one thread during init, which would make every switch expensive.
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

// serveLane answers the requests on a lane. It waits in the kernel, which wakes only this
// goroutine's thread. Requests that came in one batch are answered in one batch.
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
