package helper

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/text/words"
)

const (
	startTimeout = 10 * time.Second // how long a new process has to report that it is ready
	exitTimeout  = time.Second      // how long a process has to exit before it is killed

	maxUnbatchedCalls = 64 // limits concurrent unbatched calls; further calls wait
	readyByte         = 1  // the first byte that a new process sends
)

// process is the parent's handle for one helper process. Requests travel over lanes, which are sockets that are opened
// on demand. An unbatched call has a lane to itself, whereas calls of [Helper.CallTogether] share lanes in batches.
//
// The parent stops a process with kill or close, which record the cause. Any other exit counts as a crash. In both
// cases, shutdown releases the resources.
type process struct {
	service      string
	command      *exec.Cmd
	control      endpoint      // passes new lanes to the process, which exits when this socket is closed
	callSlots    chan struct{} // a semaphore with one element for each unbatched call in flight
	startedAt    time.Time
	longCalls    longCalls     // tracks the calls of CallLong, which may delay other calls
	exited       chan struct{} // closed after the process has exited and exitErr and exitedAt are set
	exitErr      error
	exitedAt     time.Time
	shutdownOnce sync.Once

	mu           sync.Mutex // guards the remaining fields
	lanes        []*lane
	freeLanes    []*lane // the lanes without a call
	batchedLanes int     // number of lanes with calls of CallTogether
	queue        []*call // calls of CallTogether that wait for a lane
	stopped      bool    // shutdown has closed the lanes
	killCause    error   // why the parent stopped the process; nil if it is running or has crashed
}

// startProcess starts a helper process and waits until it is ready. Closing the channel closed aborts the wait.
func startProcess(ctx context.Context, options Options, closed <-chan struct{}) (*process, error) {
	control, theirs, err := socketPair()
	if err != nil {
		return nil, err
	}
	p := &process{
		service: options.Service, control: control, callSlots: make(chan struct{}, maxUnbatchedCalls),
		startedAt: time.Now(), exited: make(chan struct{}),
		command: &exec.Cmd{
			Path: executable, Args: []string{processNamePrefix + options.Service},
			Env:    environment(options.Environment),
			Stderr: &crashFilter{to: options.Stderr}, ExtraFiles: []*os.File{theirs}, SysProcAttr: sysProcAttr(),
			WaitDelay: exitTimeout, Dir: "/",
		},
	}
	started := make(chan error)
	go p.run(started)
	err = <-started
	theirs.Close() // only the child may hold this end, so that reads of control fail when it exits
	if err != nil {
		control.Close()
		return nil, err
	}
	if err := p.waitReady(ctx, closed); err != nil {
		p.kill(err)
		return nil, err
	}
	return p, nil
}

// run starts the process and waits for it to exit, both on one locked thread. On Linux, the process dies with the
// thread that started it (Pdeathsig), so that thread must not exit early.
func (p *process) run(started chan<- error) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	err := p.command.Start()
	started <- err
	if err != nil {
		return
	}
	p.exitErr = p.command.Wait()
	p.exitedAt = time.Now()
	p.command.Stderr.(*crashFilter).flush()
	close(p.exited)
	p.control.Close()
}

// waitReady waits for the first byte from the process.
func (p *process) waitReady(ctx context.Context, closed <-chan struct{}) error {
	ready := make(chan error, 1)
	go func() {
		first := make([]byte, 1)
		_, err := p.control.Read(first)
		if err == nil && first[0] != readyByte {
			err = fmt.Errorf("the process sent the unexpected byte %q at startup", first)
		}
		ready <- err
	}()
	timer := time.NewTimer(startTimeout)
	defer timer.Stop()
	select {
	case err := <-ready:
		if err != nil {
			p.terminate()
			return fmt.Errorf("%v: %w", err, p.exitReason())
		}
		return nil
	case <-closed:
		return ErrClosed
	case <-ctx.Done():
		return ctx.Err()
	case <-timer.C:
		return fmt.Errorf("the process was not ready after %v", words.Duration(startTimeout))
	}
}

// alive reports whether the process can still serve calls.
func (p *process) alive() bool {
	select {
	case <-p.exited:
		return false
	default:
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.killCause == nil && !p.stopped
}

// call implements Helper.Call. It sends a request and waits for the response, and kills the process if ctx is done
// in the meantime.
func (p *process) call(ctx context.Context, request []byte) ([]byte, error) {
	select {
	case p.callSlots <- struct{}{}:
		defer func() { <-p.callSlots }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	stop := context.AfterFunc(ctx, func() { p.kill(ctx.Err()) })
	defer stop()
	c := newCall(request, normalCall)
	r := reply{err: p.submit(c)}
	if r.err == nil {
		r, _ = p.await(context.Background(), c) // if ctx is done, the kill ends this wait
	}
	if r.err != nil && ctx.Err() != nil {
		return nil, ctx.Err()
	}
	return r.response, r.err
}

// shutdown terminates the process, closes its lanes and fails the queued calls. It is idempotent.
func (p *process) shutdown() {
	p.shutdownOnce.Do(func() {
		p.terminate()
		p.mu.Lock()
		defer p.mu.Unlock()
		p.stopped = true
		for _, l := range p.lanes {
			l.close()
		}
		for _, c := range p.queue {
			c.reply <- reply{err: errUnwritten}
		}
		p.queue = nil
	})
}

// terminate closes the control socket and waits for the process to exit. It kills the process after exitTimeout, and
// stops waiting after twice that time, since the process may be stuck in the kernel.
func (p *process) terminate() {
	p.control.Close()
	timer := time.AfterFunc(exitTimeout, func() { p.command.Process.Kill() })
	defer timer.Stop()
	giveUp := time.NewTimer(2 * exitTimeout)
	defer giveUp.Stop()
	select {
	case <-p.exited:
	case <-giveUp.C:
	}
}

// lostCallError returns the error for a call that was in flight when the process exited.
func (p *process) lostCallError() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case errors.Is(p.killCause, ErrClosed):
		return fmt.Errorf("helper %s: %w", p.service, ErrClosed)
	case p.killCause != nil:
		return fmt.Errorf("helper %s: %w: it was killed because another call timed out: %v",
			p.service, ErrDied, p.killCause)
	}
	return fmt.Errorf("helper %s: %w: %w", p.service, ErrDied, p.exitReason())
}

// kill stops the process immediately.
func (p *process) kill(cause error) {
	p.setKillCause(cause)
	p.command.Process.Kill()
	p.shutdown()
}

// close lets the process exit gracefully, and kills it only if it does not exit in time.
func (p *process) close() {
	p.setKillCause(ErrClosed)
	p.shutdown()
}

// setKillCause records why the parent is stopping the process, unless it has already exited. The first cause wins.
func (p *process) setKillCause(cause error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	select {
	case <-p.exited:
	default:
		if p.killCause == nil {
			p.killCause = cause
		}
	}
}

// exitReason describes why the process stopped responding. It never returns nil.
func (p *process) exitReason() error {
	select {
	case <-p.exited:
		if p.exitErr != nil {
			return p.exitErr
		}
		return errors.New("the process exited unexpectedly")
	default:
		return errors.New("the process closed its connection")
	}
}

// reap cleans up after a dead process, and records a crash in c unless the parent stopped the process.
func (p *process) reap(c *crashBackoff) {
	p.shutdown()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.killCause != nil {
		return
	}
	died := time.Now()
	select {
	case <-p.exited:
		died = p.exitedAt
	default:
	}
	c.record(died.Sub(p.startedAt), p.exitReason(), died)
}

// environment returns the helper's environment: the named variables that are set, and GOTRACEBACK=none. The latter
// cannot be overridden, because it keeps register contents out of most crash reports (see also crashFilter).
func environment(names []string) []string {
	out := []string{"GOTRACEBACK=none"}
	for _, name := range names {
		if value, set := os.LookupEnv(name); set && name != "GOTRACEBACK" {
			out = append(out, name+"="+value)
		}
	}
	return out
}
