package helper

import (
	"context"
	"errors"
	"fmt"
)

// lane is a connection to one goroutine of the helper, which answers the requests on it
// one after the other.
type lane struct {
	conn      endpoint
	waker     *waker // wakes the caller that reads, so that it can leave
	out       *writer
	in        *reader
	calls     []*call // sent, but not answered yet
	batched   bool    // it has calls of CallTogether
	contended bool    // calls were waiting for this lane
	yielder   yielder
}

func (l *lane) close() {
	l.conn.Close()
	l.waker.close()
}

// call is one request. Its caller waits for reply.
type call struct {
	request []byte
	batched bool
	reply   chan reply
}

func newCall(request []byte, batched bool) *call {
	return &call{request: request, batched: batched && headerSize+len(request) <= bufferSize, reply: make(chan reply, 1)}
}

// reply has an answer, or the error that there is instead. Or it has a lane: then the
// caller that receives it must read the answers to all calls on that lane. A separate
// goroutine for that would cost a switch for each answer.
type reply struct {
	answer []byte
	err    error
	lane   *lane
}

// errUnwritten means that the process died before it received the whole request, so that
// the request had no effect.
var errUnwritten = errors.New("the process ended before it received the request")

// submit sends a call, or queues it to be sent in a batch.
func (p *process) submit(c *call) error {
	l, err := p.acquireLaneOrQueue(c)
	if l != nil && (l.out.add(c.request) != nil || l.out.flush() != nil) {
		err = errUnwritten
	}
	switch {
	case err == errUnwritten:
		p.shutdown()
	case l != nil:
		c.reply <- reply{lane: l}
	}
	return err
}

// acquireLaneOrQueue returns a lane for a call. If it returns none, the call is queued, and the caller
// that finishes with a lane sends it.
func (p *process) acquireLaneOrQueue(c *call) (*lane, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stopped {
		return nil, errUnwritten
	}
	if c.batched && p.batchedLanes == maxBatchedLanes {
		p.queue = append(p.queue, c)
		return nil, nil
	}
	if len(p.free) == 0 {
		if err := p.openLaneLocked(); err != nil {
			return nil, err
		}
	}
	last := len(p.free) - 1 // the lane that was used last, whose thread may still be active
	l := p.free[last]
	p.free = p.free[:last]
	l.calls, l.batched, l.contended = append(l.calls[:0], c), c.batched, false
	if c.batched {
		p.batchedLanes++
	}
	return l, nil
}

// openLaneLocked makes a lane. The caller holds mu.
func (p *process) openLaneLocked() error {
	ours, theirs, err := socketPair()
	if err != nil {
		return fmt.Errorf("helper %s: %w: %w", p.service, ErrNotSent, err)
	}
	defer theirs.Close()
	wake, err := newWaker(ours)
	if err != nil {
		ours.Close()
		return fmt.Errorf("helper %s: %w: %w", p.service, ErrNotSent, err)
	}
	l := &lane{conn: ours, waker: wake, out: newWriter(ours), in: newReader(ours)}
	if sendFD(p.control, theirs) != nil {
		l.close()
		return errUnwritten
	}
	p.lanes, p.free = append(p.lanes, l), append(p.free, l)
	return nil
}

// await waits for the answer to a call. If the call receives a lane, await also reads the
// answers to the other calls there. When ctx ends, it returns with left set; it may be
// called again for the same call.
func (p *process) await(ctx context.Context, c *call) (r reply, cancelled bool) {
	select {
	case r = <-c.reply:
	case <-ctx.Done():
		return reply{}, true
	}
	l := r.lane
	if l == nil {
		return r, false
	}
	l.yielder.maybeYield(l.contended) // lets callers with answers make their next calls, which then go in one batch
	if ctx.Done() != nil {
		stop := context.AfterFunc(ctx, l.waker.wake)
		defer stop()
		for l.waker.wait() {
			if ctx.Err() != nil {
				c.reply <- r
				return reply{}, true
			}
		}
	}
	for _, pending := range l.calls {
		answer, err := l.in.next()
		if err != nil {
			p.shutdown()
			err = p.lostCallError()
		}
		if pending == c {
			r = reply{answer: answer, err: err}
		} else {
			pending.reply <- reply{answer: answer, err: err}
		}
	}
	p.releaseLane(l)
	return r, false
}
