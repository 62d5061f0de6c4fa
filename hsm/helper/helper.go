// Package helper runs a service of this program in a separate process, so that C code that hangs or
// crashes does no harm to the rest of the program. It is for device drivers that call C libraries. Its API
// may change in any release.
//
// A package names its service with [Register] in an init function. [New] makes a handle
// for the service, and [Helper.Call] sends it a request. The first call starts the
// process, and so does the first call after the process died.
//
// Guaranteed: a call ends when its context ends. The process is killed then, because a
// call into C code cannot be cancelled. A helper that crashes repeatedly is started at
// growing intervals; calls in between get a *[CrashError]. A helper dies with its parent.
// It inherits only a pipe to the parent's standard error, its sockets to the parent, and
// the named environment variables. Each side wipes requests and answers when it is done
// with them. Not guaranteed: that a request was not done if the helper died meanwhile
// ([ErrDied]); and that nothing stays in the kernel's socket buffers.
//
//	func init() { helper.Register("echo", func() helper.Handler { return bytes.Clone }) }
//
//	h, err := helper.New(helper.Options{Service: "echo"})
//	answer, err := h.Call(ctx, request)
package helper

import (
	"context"
	"fmt"
	"io"
	"os"
	"sync/atomic"
	"time"
)

// Handler answers one request. It may be called concurrently. It must not keep the
// request or the answer, which are wiped, and it must not panic.
type Handler func(request []byte) (answer []byte)

// Options selects the helper to run.
type Options struct {
	// Service is the name under which it was registered.
	Service string
	// Environment has the names of the variables that the helper inherits, where they are
	// set. Every user who may read its /proc entry can see them.
	Environment []string
	// Stderr receives the helper's error output, such as the report of a crash, but without
	// the memory contents in that report. nil is the standard error of this process.
	Stderr io.Writer
}

// Helper is a handle for a service. It runs at most one process at a time. Its methods
// may be called concurrently.
type Helper struct {
	options   Options
	current   atomic.Pointer[process]
	startLock chan struct{} // held by the goroutine that starts a process
	crashes   crashBackoff  // guarded by turn
	closed    chan struct{}
	closing   atomic.Bool
}

// New makes a handle. It does not start the process yet. It fails if no package of this
// program registered the service.
func New(options Options) (*Helper, error) {
	if !registered(options.Service) {
		return nil, fmt.Errorf("helper: no service %q in this program", options.Service)
	}
	if options.Stderr == nil {
		options.Stderr = os.Stderr
	}
	return &Helper{options: options, startLock: make(chan struct{}, 1), closed: make(chan struct{})}, nil
}

// Call sends one request of up to MaxFrame bytes and returns the answer. It neither keeps
// nor wipes the request; the caller wipes the answer. If ctx ends first, the helper is
// killed, which ends all its other calls too. Errors: that of ctx; [ErrDied], if the
// outcome is unknown; [ErrClosed]; and [ErrNotSent], including *[CrashError], if the
// request was not sent.
func (h *Helper) Call(ctx context.Context, request []byte) ([]byte, error) {
	return h.send(ctx, request, func(p *process) ([]byte, error) { return p.call(ctx, request) })
}

// CallFor is Call for a caller that may stop waiting. When ctx ends, CallFor returns
// [ErrLeft], and the call goes on. late is then called once with the result, and wipes
// the answer. After every other error, late is not called; nor if ctx ends before the
// request was sent. A call that takes longer than limit ends with [ErrLimit], and the
// helper is killed.
func (h *Helper) CallFor(ctx context.Context, limit time.Duration, request []byte, late func(answer []byte, err error)) ([]byte, error) {
	return h.send(ctx, request, func(p *process) ([]byte, error) { return p.callFor(ctx, limit, normalCall, request, late) })
}

// CallTogether is CallFor for a request that needs only processor time, less than a
// millisecond. At most one such request per processor runs at a time. The others wait,
// and are then sent in batches, which saves most of the cost of a call. A slow request
// delays those behind it.
func (h *Helper) CallTogether(ctx context.Context, limit time.Duration, request []byte, late func(answer []byte, err error)) ([]byte, error) {
	return h.send(ctx, request, func(p *process) ([]byte, error) { return p.callFor(ctx, limit, batchedCall, request, late) })
}

// CallLong is CallFor for a request that may stop the helper from answering others until
// it is done, for example while a token makes a key. That time does not count towards the
// limits of other calls.
func (h *Helper) CallLong(ctx context.Context, limit time.Duration, request []byte, late func(answer []byte, err error)) ([]byte, error) {
	return h.send(ctx, request, func(p *process) ([]byte, error) { return p.callFor(ctx, limit, longCall, request, late) })
}

// send sends a request to a running process, and to the next one if the first did not accept it.
func (h *Helper) send(ctx context.Context, request []byte, call func(*process) ([]byte, error)) ([]byte, error) {
	if len(request) > MaxFrame {
		return nil, fmt.Errorf("%w: a request of %d bytes: at most %d", ErrNotSent, len(request), MaxFrame)
	}
	for {
		p, err := h.ensureRunning(ctx)
		if err != nil {
			return nil, err
		}
		answer, err := call(p)
		if err != errUnwritten {
			return answer, err
		}
	}
}

// ensureRunning returns the process, and starts one if none is running.
func (h *Helper) ensureRunning(ctx context.Context) (*process, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if p := h.current.Load(); p != nil && p.alive() {
		return p, nil
	}
	select {
	case h.startLock <- struct{}{}:
		defer func() { <-h.startLock }()
	case <-h.closed:
		return nil, ErrClosed
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if p := h.current.Load(); p != nil {
		if p.alive() {
			return p, nil
		}
		h.current.Store(nil)
		p.reap(&h.crashes)
	}
	return h.start(ctx)
}

// start starts a process, after the pause that earlier crashes require. The caller holds turn.
func (h *Helper) start(ctx context.Context) (*process, error) {
	pause, err := h.crashes.restartDelay(h.options.Service, time.Now())
	if err != nil {
		return nil, err
	}
	if pause > 0 {
		timer := time.NewTimer(pause)
		defer timer.Stop()
		select {
		case <-timer.C:
		case <-h.closed:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	if h.closing.Load() {
		return nil, ErrClosed
	}
	p, err := startProcess(ctx, h.options, h.closed)
	if err != nil {
		switch {
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case h.closing.Load():
			return nil, ErrClosed
		}
		h.crashes.record(0, err, time.Now())
		return nil, fmt.Errorf("helper %s: start: %w: %w", h.options.Service, ErrNotSent, err)
	}
	h.current.Store(p)
	if h.closing.Load() { // Close ran before this process was stored
		p.kill(ErrClosed)
		return nil, ErrClosed
	}
	return p, nil
}

// Close ends the process within two seconds, and ends every call with [ErrClosed]. A
// second Close does nothing.
func (h *Helper) Close() error {
	if !h.closing.CompareAndSwap(false, true) {
		return nil
	}
	close(h.closed)
	h.startLock <- struct{}{} // a goroutine that is starting a process sees closed and stops
	defer func() { <-h.startLock }()
	if p := h.current.Load(); p != nil {
		p.close()
	}
	return nil
}
