package helper

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// A watchdog times one call to the helper process, and kills that process if the call exceeds its timeout.
type watchdog struct {
	mu      sync.Mutex
	timer   *time.Timer
	stopped bool // the call has ended
	expired bool
}

// start arms the watchdog. long specifies that the call comes from [Helper.CallLong].
//
// A long call, such as key generation, may block all others. The timer of any other call therefore restarts in full
// if a long call was running at any time during the period that has just elapsed.
func (w *watchdog) start(p *process, limit time.Duration, long bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer = time.AfterFunc(limit, func() {
		w.mu.Lock()
		switch {
		case w.stopped: // the call completed just as the timer fired
		case !long && p.hadLongCallWithin(limit):
			w.timer.Reset(limit)
		default:
			w.expired = true
		}
		expired := w.expired
		w.mu.Unlock()
		if expired {
			p.kill(ErrLimit)
		}
	})
}

// stop disarms the watchdog and reports whether it had expired.
func (w *watchdog) stop() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.stopped = true
	w.timer.Stop()
	return w.expired
}

// longCalls counts the calls of CallLong, which may delay others.
type longCalls struct {
	active       atomic.Int32
	lastFinished atomic.Int64 // a time.Duration since the process started, or 0 if none has finished
}

func (p *process) finishLongCall() {
	p.longCalls.lastFinished.Store(int64(time.Since(p.startedAt)))
	p.longCalls.active.Add(-1)
}

// hadLongCallWithin reports whether a long call is running, or finished less than limit ago.
func (p *process) hadLongCallWithin(limit time.Duration) bool {
	if p.longCalls.active.Load() > 0 {
		return true
	}
	ended := p.longCalls.lastFinished.Load()
	return ended != 0 && time.Since(p.startedAt)-time.Duration(ended) < limit
}

type callKind int

const (
	normalCall  callKind = iota
	batchedCall          // may be queued and sent together with others; see Helper.CallTogether
	longCall             // may block all other calls; see Helper.CallLong
)

// callFor implements Helper.CallFor and its variants. The calling goroutine waits for the response itself, so that no
// other goroutine has to wake it. If ctx is done after the request was sent, the call is abandoned: callFor returns
// ErrLeft, and a background goroutine reads the response and passes it to late.
func (p *process) callFor(
	ctx context.Context, limit time.Duration, kind callKind, request []byte, late func(response []byte, err error),
) ([]byte, error) {
	c := newCall(request, kind)
	if !c.batched { // submit limits the concurrency of batched calls by queueing them
		select {
		case p.callSlots <- struct{}{}:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	if kind == longCall {
		p.longCalls.active.Add(1)
	}
	var watch watchdog
	watch.start(p, limit, kind == longCall)

	// finish releases what was acquired above, and converts r to the call's result. Each path calls it exactly once.
	finish := func(r reply) ([]byte, error) {
		expired := watch.stop()
		if kind == longCall {
			p.finishLongCall()
		}
		if !c.batched {
			<-p.callSlots
		}
		if r.err != nil && expired {
			return nil, ErrLimit
		}
		return r.response, r.err
	}

	if err := p.submit(c); err != nil {
		return finish(reply{err: err})
	}
	r, cancelled := p.await(ctx, c)
	if !cancelled {
		return finish(r)
	}

	// ctx is done. A call that is still queued can be withdrawn, but the response to one that was sent must be read.
	if p.withdraw(c) {
		_, _ = finish(reply{})
		return nil, ctx.Err()
	}
	go func() {
		r, _ := p.await(context.Background(), c)
		response, err := finish(r)
		// errUnwritten means that the process died before it received the whole request. It normally triggers a
		// retry, but an abandoned call is not retried, so late receives the exported equivalent.
		if err == errUnwritten {
			err = ErrNotSent
		}
		late(response, err)
	}()
	return nil, ErrLeft
}
