package helper

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// bound is the time limit of a call. It kills the process if the call takes too long.
type bound struct {
	mu      sync.Mutex
	timer   *time.Timer
	ended   bool // the call has ended
	expired bool
}

// start starts the limit of a call. If a call of CallLong was running within the last
// limit, the limit of another call does not expire: it starts again in full.
func (b *bound) start(p *process, limit time.Duration, long bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.timer = time.AfterFunc(limit, func() {
		b.mu.Lock()
		switch {
		case b.ended:
		case !long && p.wasHeldUp(limit):
			b.timer.Reset(limit)
		default:
			b.expired = true
		}
		expired := b.expired
		b.mu.Unlock()
		if expired {
			p.kill(ErrLimit)
		}
	})
}

// end stops the limit and reports whether it had expired.
func (b *bound) end() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.ended = true
	b.timer.Stop()
	return b.expired
}

// longCalls counts the calls of CallLong, which may delay others.
type longCalls struct {
	now   atomic.Int32
	ended atomic.Int64 // when the last one ended, measured from the start of the process
}

func (p *process) longEnded() {
	p.long.ended.Store(int64(time.Since(p.born)))
	p.long.now.Add(-1)
}

// wasHeldUp reports whether a long call was running at any time during the last limit.
func (p *process) wasHeldUp(limit time.Duration) bool {
	if p.long.now.Load() > 0 {
		return true
	}
	ended := p.long.ended.Load()
	return ended != 0 && time.Since(p.born)-time.Duration(ended) < limit
}

// manner is the kind of a call.
type manner int

const (
	usual    manner = iota
	together        // see Helper.CallTogether
	long            // see Helper.CallLong
)

// callFor is call for a caller that may stop waiting: see Helper.CallFor. The caller
// itself waits for the answer, so no other goroutine has to wake it. Only if it leaves, a
// goroutine waits instead.
func (p *process) callFor(ctx context.Context, limit time.Duration, how manner, request []byte, late func(answer []byte, err error)) ([]byte, error) {
	c := newCall(request, how == together)
	if !c.together {
		select {
		case p.running <- struct{}{}:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	if how == long {
		p.long.now.Add(1)
	}
	var bound bound
	bound.start(p, limit, how == long)
	end := func(r reply) ([]byte, error) {
		expired := bound.end()
		if how == long {
			p.longEnded()
		}
		if !c.together {
			<-p.running
		}
		if r.err != nil && expired {
			return nil, ErrLimit
		}
		return r.answer, r.err
	}
	if err := p.enter(c); err != nil {
		return end(reply{err: err})
	}
	r, left := p.await(ctx, c)
	if !left {
		return end(r)
	}
	if p.withdraw(c) {
		_, _ = end(reply{})
		return nil, ctx.Err()
	}
	go func() {
		r, _ := p.await(context.Background(), c)
		answer, err := end(r)
		if err == errUnwritten { // nobody sends the request again after the caller has left
			err = ErrNotSent
		}
		late(answer, err)
	}()
	return nil, ErrLeft
}
