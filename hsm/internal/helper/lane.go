package helper

import (
	"context"
	"errors"
	"fmt"
)

// A lane is a socket to one goroutine in the helper process, which serves the lane's requests in order. A lane carries
// one call, or one batch of calls, at a time. Only calls of [Helper.CallTogether] are batched: they share at most
// maxBatchedLanes lanes, and are queued while all of those are busy.
//
// A lane has no reader goroutine, which would cost a context switch for each response. Instead, the caller of the
// first call receives the lane on its reply channel. It reads all the responses, delivers those of the other calls,
// and then releases the lane.
type lane struct {
	conn      endpoint
	waker     *waker // interrupts the caller that waits on conn when its context is done
	out       *writer
	in        *reader
	calls     []*call // the calls in flight, in order
	batched   bool    // the calls come from CallTogether
	wasQueued bool    // the calls were queued before they were sent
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

// newCall creates a call. A request that does not fit in a lane's write buffer is never batched.
func newCall(request []byte, kind callKind) *call {
	batched := kind == batchedCall && headerSize+len(request) <= bufferSize
	return &call{request: request, batched: batched, reply: make(chan reply, 1)}
}

// reply holds the response to a call, its error, or the lane from which the caller must read the responses itself.
type reply struct {
	response []byte
	err      error
	lane     *lane
}

// errUnwritten means that the process died before it received the whole request, so that
// the request had no effect.
var errUnwritten = errors.New("the helper process exited before it received the request")

// submit sends a call, or queues it to be sent in a batch. On success, the caller must call await.
func (p *process) submit(c *call) error {
	l, err := p.acquireLaneOrQueue(c)
	if err == errUnwritten {
		p.shutdown()
	}
	if l == nil {
		return err // nil if c was queued
	}
	err = l.out.add(c.request)
	if err == nil {
		err = l.out.flush()
	}
	if err != nil {
		p.shutdown()
		return errUnwritten
	}
	c.reply <- reply{lane: l}
	return nil
}

// acquireLaneOrQueue assigns c to a free or new lane. If c is batched and the limit of batched lanes is reached, it
// queues c and returns nil, nil. A later releaseLane then sends c.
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
	if len(p.freeLanes) == 0 {
		if err := p.openLaneLocked(); err != nil {
			return nil, err
		}
	}
	last := len(p.freeLanes) - 1 // the lane that was used last, whose thread may still be active
	l := p.freeLanes[last]
	p.freeLanes = p.freeLanes[:last]
	l.calls = append(l.calls[:0], c)
	l.batched, l.wasQueued = c.batched, false
	if c.batched {
		p.batchedLanes++
	}
	return l, nil
}

// openLaneLocked creates a lane and adds it to p.freeLanes. The caller must hold p.mu.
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
	if err := sendFD(p.control, theirs); err != nil {
		l.close()
		return errUnwritten
	}
	p.lanes, p.freeLanes = append(p.lanes, l), append(p.freeLanes, l)
	return nil
}

// await waits for the response to c. If c receives a lane, await also delivers the responses to the lane's other
// calls, and releases the lane. If ctx is done first, await sets cancelled. The caller must then either remove c from
// the queue with withdraw, or call await again, since c may be responsible for reading a lane.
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

	// If calls are queueing, yield so that the callers of the previous batch can submit their next calls, which then
	// form one batch.
	l.yielder.maybeYield(l.wasQueued)

	// A read cannot be cancelled, so first wait until the socket is readable. waker.wait returns false once it is, and
	// true if it was woken before that. A wake-up may be left over from the context of an earlier call on this lane,
	// in which case the wait is repeated.
	if ctx.Done() != nil {
		stop := context.AfterFunc(ctx, l.waker.wake)
		defer stop()
		for l.waker.wait() {
			if ctx.Err() != nil {
				c.reply <- r // leave the lane for the next await
				return reply{}, true
			}
		}
	}

	for _, pending := range l.calls {
		response, err := l.in.next()
		if err != nil {
			p.shutdown()
			err = p.lostCallError()
		}
		if pending == c {
			r = reply{response: response, err: err}
		} else {
			pending.reply <- reply{response: response, err: err}
		}
	}
	p.releaseLane(l)
	return r, false
}
