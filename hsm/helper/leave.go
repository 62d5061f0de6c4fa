package helper

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// watchdog is the time limit of a call. It kills the process if the call takes too long.
type watchdog struct {
	mu      sync.Mutex
	timer   *time.Timer
	stopped bool // the call has ended
	expired bool
}

// start starts the limit of a call. If a call of CallLong was running within the last
// limit, the limit of another call does not expire: it starts again in full.
func (w *watchdog) start(p *process, limit time.Duration, long bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer = time.AfterFunc(limit, func() {
		w.mu.Lock()
		switch {
		case w.stopped:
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

// end stops the limit and reports whether it had expired.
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
	lastFinished atomic.Int64 // when the last one ended, measured from the start of the process
}

func (p *process) finishLongCall() {
	p.long.lastFinished.Store(int64(time.Since(p.startedAt)))
	p.long.active.Add(-1)
}

// hadLongCallWithin reports whether a long call was running at any time during the last limit.
func (p *process) hadLongCallWithin(limit time.Duration) bool {
	if p.long.active.Load() > 0 {
		return true
	}
	ended := p.long.lastFinished.Load()
	return ended != 0 && time.Since(p.startedAt)-time.Duration(ended) < limit
}

// callKind is the kind of a call.
type callKind int

const (
	normalCall  callKind = iota
	batchedCall          // see Helper.CallTogether
	longCall             // see Helper.CallLong
)

// callFor is call for a caller that may stop waiting: see Helper.CallFor. The caller
// itself waits for the answer, so no other goroutine has to wake it. Only if it leaves, a
// goroutine waits instead.
func (p *process) callFor(ctx context.Context, limit time.Duration, kind callKind, request []byte, late func(answer []byte, err error)) ([]byte, error) {
	c := newCall(request, kind == batchedCall)
	if !c.batched {
		select {
		case p.callSlots <- struct{}{}:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	if kind == longCall {
		p.long.active.Add(1)
	}
	var watch watchdog
	watch.start(p, limit, kind == longCall)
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
		return r.answer, r.err
	}
	if err := p.submit(c); err != nil {
		return finish(reply{err: err})
	}
	r, cancelled := p.await(ctx, c)
	if !cancelled {
		return finish(r)
	}
	if p.withdraw(c) {
		_, _ = finish(reply{})
		return nil, ctx.Err()
	}
	go func() {
		r, _ := p.await(context.Background(), c)
		answer, err := finish(r)
		if err == errUnwritten { // nobody sends the request again after the caller has left
			err = ErrNotSent
		}
		late(answer, err)
	}()
	return nil, ErrLeft
}
