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
	startTimeout = 10 * time.Second // for a new process to report that it is up
	exitTimeout  = time.Second      // for a process to end after it was told to

	maxUnbatchedCalls = 64 // the number of separate calls at the same time; others wait
	readyByte         = 1  // the first byte that a new process sends
)

// process is one process of a helper.
type process struct {
	service      string
	command      *exec.Cmd
	control      endpoint      // sends lanes to the process; closing it ends the process
	callSlots    chan struct{} // one element for each separate call
	startedAt    time.Time
	long         longCalls
	exited       chan struct{} // closed when the process has ended; exit and died are set then
	exitErr      error
	exitedAt     time.Time
	shutdownOnce sync.Once

	mu           sync.Mutex
	lanes        []*lane
	free         []*lane // the lanes without a call
	batchedLanes int     // number of lanes with calls of CallTogether
	queue        []*call // calls of CallTogether that wait for a lane
	stopped      bool    // no more answers can come
	killCause    error   // why it was killed; nil if it died by itself
}

// startProcess starts a process and waits until it is up.
func startProcess(ctx context.Context, options Options, closed <-chan struct{}) (*process, error) {
	control, theirs, err := socketPair()
	if err != nil {
		return nil, err
	}
	p := &process{
		service: options.Service, control: control, callSlots: make(chan struct{}, maxUnbatchedCalls), startedAt: time.Now(), exited: make(chan struct{}),
		command: &exec.Cmd{
			Path: executable, Args: []string{processNamePrefix + options.Service}, Env: environment(options.Environment),
			Stderr: &crashFilter{to: options.Stderr}, ExtraFiles: []*os.File{theirs}, SysProcAttr: sysProcAttr(),
			WaitDelay: exitTimeout, Dir: "/",
		},
	}
	started := make(chan error)
	go p.run(started)
	err = <-started
	theirs.Close() // otherwise the end of the child would not close the connection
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

// run starts the process and waits for its end, both on one locked thread. On Linux a process
// dies with the thread that started it (Pdeathsig), so that thread must not end early.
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
			err = fmt.Errorf("its first byte was %q", first)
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
		return fmt.Errorf("it was not up after %v", words.Duration(startTimeout))
	}
}

// alive reports whether the process can still answer calls.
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

// call sends a request and waits for its answer.
func (p *process) call(ctx context.Context, request []byte) ([]byte, error) {
	select {
	case p.callSlots <- struct{}{}:
		defer func() { <-p.callSlots }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	stop := context.AfterFunc(ctx, func() { p.kill(ctx.Err()) })
	defer stop()
	c := newCall(request, false)
	r := reply{err: p.submit(c)}
	if r.err == nil {
		r, _ = p.await(context.Background(), c)
	}
	if r.err != nil && ctx.Err() != nil {
		return nil, ctx.Err()
	}
	return r.answer, r.err
}

// shutdown ends the process and all its calls.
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

// terminate waits for the end of a process after closing the connection to it, and kills it if
// it takes too long. It does not wait longer for a process that is stuck in the kernel.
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

// lostCallError returns the error of a call that was running when the process ended.
func (p *process) lostCallError() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case errors.Is(p.killCause, ErrClosed):
		return fmt.Errorf("helper %s: %w", p.service, ErrClosed)
	case p.killCause != nil:
		return fmt.Errorf("helper %s: %w: it was killed, because another call took too long: %v", p.service, ErrDied, p.killCause)
	}
	return fmt.Errorf("helper %s: %w: %w", p.service, ErrDied, p.exitReason())
}

// kill ends the process at once.
func (p *process) kill(cause error) {
	p.setKillCause(cause)
	p.command.Process.Kill()
	p.shutdown()
}

// close closes the connection, which ends the process in order. It kills a process
// that does not end.
func (p *process) close() {
	p.setKillCause(ErrClosed)
	p.shutdown()
}

// setKillCause notes the reason for killing a process.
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

// exitReason returns how the process ended.
func (p *process) exitReason() error {
	select {
	case <-p.exited:
		if p.exitErr != nil {
			return p.exitErr
		}
		return errors.New("it ended by itself")
	default:
		return errors.New("it closed its connection")
	}
}

// reap counts the end of a process that died by itself.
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

// environment returns the variables with these names. GOTRACEBACK=none keeps registers
// out of the report of a crash, whatever the names.
func environment(names []string) []string {
	out := []string{"GOTRACEBACK=none"}
	for _, name := range names {
		if value, set := os.LookupEnv(name); set && name != "GOTRACEBACK" {
			out = append(out, name+"="+value)
		}
	}
	return out
}
