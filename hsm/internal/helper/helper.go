// Package helper runs a service of this program in a separate process, so that C code that hangs or
// crashes does no harm to the rest of the program. It is for device drivers that call C libraries. Its API
// may change in any release.
//
// A package registers its service with [Register] in an init function. [New] creates a handle for the service, and
// [Helper.Call] sends it a request. The process, called a helper, is started by the first call, and again by the first
// call after it has died.
//
// The package guarantees the following:
//
//   - Call returns when its context is done. It kills the helper, because a call into C code cannot be cancelled.
//     [Helper.CallFor] instead lets the request continue until a timeout.
//   - A helper that crashes repeatedly is restarted with exponential backoff. After several crashes, calls during
//     the delay fail with a *[CrashError].
//   - A helper dies with its parent.
//   - A helper inherits only a pipe for its standard error, its sockets to the parent, and the specified environment
//     variables. On systems other than Linux, it also inherits descriptors that C code left open.
//   - Both processes wipe their copies of requests and responses after use.
//
// A request may have been executed even if the helper died before responding ([ErrDied]). Data may remain in the
// kernel's socket buffers.
//
//	func init() { helper.Register("echo", func() helper.Handler { return bytes.Clone }) }
//
//	h, err := helper.New(helper.Options{Service: "echo"})
//	response, err := h.Call(ctx, request)
package helper

import (
	"context"
	"fmt"
	"io"
	"os"
	"sync/atomic"
	"time"
)

// Handler serves one request in the helper process and returns the response. It may be called concurrently. It must
// not panic, and must not retain the request or the response, both of which are wiped afterwards.
type Handler func(request []byte) (answer []byte)

// Options configures a [Helper].
type Options struct {
	// Service is the name that was passed to [Register].
	Service string
	// Environment lists the names of the environment variables that the helper inherits, if they are set. Their
	// values are visible to any user who can read the helper's /proc entry.
	Environment []string
	// Stderr receives the helper's error output. A crash report is cut off before it shows memory contents.
	// If Stderr is nil, [os.Stderr] is used.
	Stderr io.Writer
}

// Helper is a handle for a service. It runs at most one process at a time. Its methods
// may be called concurrently.
type Helper struct {
	options   Options
	current   atomic.Pointer[process]
	startLock chan struct{} // a semaphore, held while starting or closing a process
	crashes   crashBackoff  // guarded by startLock
	closed    chan struct{} // closed by Close, to interrupt calls that are waiting for a process to start
	closing   atomic.Bool   // set by the first call of Close, before it closes the channel
}

// New returns a handle for a service, without starting a process. It fails if the service is not registered.
func New(options Options) (*Helper, error) {
	if !registered(options.Service) {
		return nil, fmt.Errorf("helper: internal error: service %q is not registered in this program", options.Service)
	}
	if options.Stderr == nil {
		options.Stderr = os.Stderr
	}
	return &Helper{options: options, startLock: make(chan struct{}, 1), closed: make(chan struct{})}, nil
}

// Call sends a request of up to [MaxFrame] bytes and returns the response, which the caller must wipe. Call neither
// retains nor wipes the request. If ctx is done while the request is in flight, the helper is killed, and its other
// calls in flight fail too.
//
// The error is ctx.Err(), or it matches [ErrClosed], [ErrDied] (the outcome is unknown) or [ErrNotSent] (which
// includes *[CrashError]).
func (h *Helper) Call(ctx context.Context, request []byte) ([]byte, error) {
	return h.send(ctx, request, func(p *process) ([]byte, error) { return p.call(ctx, request) })
}

// CallFor is like [Helper.Call], but has a timeout and lets the caller abandon the call without killing the helper.
// If the call takes longer than limit, the helper is killed and the call fails with [ErrLimit].
//
// If ctx is done after the request was sent, CallFor returns [ErrLeft] and the call continues in the background.
// Another goroutine then calls late once with the result, and late must wipe the response. If CallFor returns
// anything else, such as ctx.Err() for a request that was not sent, late is not called.
func (h *Helper) CallFor(
	ctx context.Context, limit time.Duration, request []byte, late func(answer []byte, err error),
) ([]byte, error) {
	return h.send(ctx, request, func(p *process) ([]byte, error) {
		return p.callFor(ctx, limit, normalCall, request, late)
	})
}

// CallTogether is like [Helper.CallFor], but batches requests. It is meant for CPU-bound requests that take less than
// a millisecond. At most one of them runs per CPU. The others are queued and then sent in batches, which saves most
// of the overhead of a call. A slow request delays those behind it. Requests of about 4 KiB or more are not batched.
func (h *Helper) CallTogether(
	ctx context.Context, limit time.Duration, request []byte, late func(answer []byte, err error),
) ([]byte, error) {
	return h.send(ctx, request, func(p *process) ([]byte, error) {
		return p.callFor(ctx, limit, batchedCall, request, late)
	})
}

// CallLong is like [Helper.CallFor], but is meant for a request that may block all others, such as key generation in
// a PKCS #11 token. The timeouts of CallFor and CallTogether are extended so that this time does not count.
func (h *Helper) CallLong(
	ctx context.Context, limit time.Duration, request []byte, late func(answer []byte, err error),
) ([]byte, error) {
	return h.send(ctx, request, func(p *process) ([]byte, error) {
		return p.callFor(ctx, limit, longCall, request, late)
	})
}

// send invokes call on a running process. If that process dies before it receives the request, send retries with a
// new one.
func (h *Helper) send(ctx context.Context, request []byte, call func(*process) ([]byte, error)) ([]byte, error) {
	if len(request) > MaxFrame {
		return nil, fmt.Errorf("%w: its size of %d bytes exceeds the limit of %d", ErrNotSent, len(request), MaxFrame)
	}
	for {
		p, err := h.ensureRunning(ctx)
		if err != nil {
			return nil, err
		}
		response, err := call(p)
		if err != errUnwritten {
			return response, err
		}
	}
}

// ensureRunning returns the current process, or starts a new one if none is alive.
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
		if p.alive() { // another call started it while this one waited for the lock
			return p, nil
		}
		h.current.Store(nil)
		p.reap(&h.crashes)
	}
	return h.start(ctx)
}

// start waits for any restart delay and then starts a process. The caller must hold h.startLock.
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
		case <-h.closed: // reported by the check below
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
		h.crashes.record(0, err, time.Now()) // a failed start counts as a crash with no uptime
		return nil, fmt.Errorf("helper %s: start: %w: %w", h.options.Service, ErrNotSent, err)
	}
	h.current.Store(p)
	if h.closing.Load() { // Close ran before this process was stored
		p.kill(ErrClosed)
		return nil, ErrClosed
	}
	return p, nil
}

// Kill kills the current process, if any, as if a call had timed out. The next call starts a new one.
func (h *Helper) Kill() {
	if p := h.current.Load(); p != nil {
		p.kill(ErrLimit)
	}
}

// Close stops the process and waits up to two seconds for it to exit. Pending and future calls fail with [ErrClosed].
// Calling Close again does nothing.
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
