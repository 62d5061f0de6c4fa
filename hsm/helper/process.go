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
	endTimeout   = time.Second      // for a process to end after it was told to

	atOnce = 64 // the number of separate calls at the same time; others wait
	up     = 1  // the first byte that a new process sends
)

// process is one process of a helper.
type process struct {
	service string
	command *exec.Cmd
	control endpoint      // sends lanes to the process; closing it ends the process
	running chan struct{} // one element for each separate call
	born    time.Time
	long    longCalls
	exited  chan struct{} // closed when the process has ended; exit and died are set then
	exit    error
	died    time.Time
	failing sync.Once

	mu       sync.Mutex
	lanes    []*lane
	free     []*lane // the lanes without a call
	together int     // number of lanes with calls of CallTogether
	queue    []*call // calls of CallTogether that wait for a lane
	over     bool    // no more answers can come
	cause    error   // why it was killed; nil if it died by itself
}

// start starts a process and waits until it is up.
func start(ctx context.Context, options Options, closed <-chan struct{}) (*process, error) {
	control, theirs, err := socketPair()
	if err != nil {
		return nil, err
	}
	p := &process{
		service: options.Service, control: control, running: make(chan struct{}, atOnce), born: time.Now(), exited: make(chan struct{}),
		command: &exec.Cmd{
			Path: self, Args: []string{prefix + options.Service}, Env: environment(options.Environment),
			Stderr: &discreet{to: options.Stderr}, ExtraFiles: []*os.File{theirs}, SysProcAttr: attributes(),
			WaitDelay: endTimeout, Dir: "/",
		},
	}
	started := make(chan error)
	go p.live(started)
	err = <-started
	theirs.Close() // otherwise the end of the child would not close the connection
	if err != nil {
		control.Close()
		return nil, err
	}
	if err := p.comeUp(ctx, closed); err != nil {
		p.kill(err)
		return nil, err
	}
	return p, nil
}

// live starts the process and waits for its end, both on one locked thread. On Linux a process
// dies with the thread that started it (Pdeathsig), so that thread must not end early.
func (p *process) live(started chan<- error) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	err := p.command.Start()
	started <- err
	if err != nil {
		return
	}
	p.exit = p.command.Wait()
	p.died = time.Now()
	close(p.exited)
	p.control.Close()
}

// comeUp waits for the first byte from the process.
func (p *process) comeUp(ctx context.Context, closed <-chan struct{}) error {
	isUp := make(chan error, 1)
	go func() {
		said := make([]byte, 1)
		_, err := p.control.Read(said)
		if err == nil && said[0] != up {
			err = fmt.Errorf("its first byte was %q", said)
		}
		isUp <- err
	}()
	timer := time.NewTimer(startTimeout)
	defer timer.Stop()
	select {
	case err := <-isUp:
		if err != nil {
			p.wait()
			return fmt.Errorf("%v: %w", err, p.ending())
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
	return p.cause == nil && !p.over
}

// call sends a request and waits for its answer.
func (p *process) call(ctx context.Context, request []byte) ([]byte, error) {
	select {
	case p.running <- struct{}{}:
		defer func() { <-p.running }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	stop := context.AfterFunc(ctx, func() { p.kill(ctx.Err()) })
	defer stop()
	c := newCall(request, false)
	r := reply{err: p.enter(c)}
	if r.err == nil {
		r, _ = p.await(context.Background(), c)
	}
	if r.err != nil && ctx.Err() != nil {
		return nil, ctx.Err()
	}
	return r.answer, r.err
}

// fail ends the process and all its calls.
func (p *process) fail() {
	p.failing.Do(func() {
		p.wait()
		p.mu.Lock()
		defer p.mu.Unlock()
		p.over = true
		for _, l := range p.lanes {
			l.close()
		}
		for _, c := range p.queue {
			c.reply <- reply{err: errUnwritten}
		}
		p.queue = nil
	})
}

// wait waits for the end of a process after closing the connection to it, and kills it if
// it takes too long. It does not wait longer for a process that is stuck in the kernel.
func (p *process) wait() {
	p.control.Close()
	timer := time.AfterFunc(endTimeout, func() { p.command.Process.Kill() })
	defer timer.Stop()
	giveUp := time.NewTimer(2 * endTimeout)
	defer giveUp.Stop()
	select {
	case <-p.exited:
	case <-giveUp.C:
	}
}

// lost returns the error of a call that was running when the process ended.
func (p *process) lost() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case errors.Is(p.cause, ErrClosed):
		return fmt.Errorf("helper %s: %w", p.service, ErrClosed)
	case p.cause != nil:
		return fmt.Errorf("helper %s: %w: it was killed, because another call took too long: %v", p.service, ErrDied, p.cause)
	}
	return fmt.Errorf("helper %s: %w: %w", p.service, ErrDied, p.ending())
}

// kill ends the process at once.
func (p *process) kill(cause error) {
	p.blame(cause)
	p.command.Process.Kill()
	p.fail()
}

// end closes the connection, which ends the process in order. It kills a process
// that does not end.
func (p *process) end() {
	p.blame(ErrClosed)
	p.fail()
}

// blame notes the reason for killing a process.
func (p *process) blame(cause error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	select {
	case <-p.exited:
	default:
		if p.cause == nil {
			p.cause = cause
		}
	}
}

// ending returns how the process ended.
func (p *process) ending() error {
	select {
	case <-p.exited:
		if p.exit != nil {
			return p.exit
		}
		return errors.New("it ended by itself")
	default:
		return errors.New("it closed its connection")
	}
}

// bury counts the end of a process that died by itself.
func (p *process) bury(c *crashes) {
	p.fail()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.cause != nil {
		return
	}
	died := time.Now()
	select {
	case <-p.exited:
		died = p.died
	default:
	}
	c.add(died.Sub(p.born), p.ending(), died)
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
