package helper

import (
	"runtime"
	"slices"
)

// maxBatchedLanes is the number of batched calls that are answered at the same time.
var maxBatchedLanes = runtime.NumCPU()

// releaseLane sends the waiting calls on a lane. The first of their callers then reads the answers.
func (p *process) releaseLane(l *lane) {
	if !p.fillBatchOrFree(l) {
		return
	}
	if l.out.flush() == nil {
		l.calls[0].reply <- reply{lane: l}
		return
	}
	p.shutdown()
	for _, c := range l.calls {
		c.reply <- reply{err: errUnwritten}
	}
}

// fillBatchOrFree gives a lane its share of the waiting calls. If there are none, the lane becomes free.
func (p *process) fillBatchOrFree(l *lane) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	l.calls, l.contended = l.calls[:0], true
	if l.batched {
		share := (len(p.queue) + maxBatchedLanes - 1) / maxBatchedLanes
		for _, c := range p.queue[:share] {
			if !l.out.fits(c.request) {
				break
			}
			_ = l.out.add(c.request) // a copy: a caller that leaves wipes its request
			l.calls = append(l.calls, c)
		}
		p.queue = slices.Delete(p.queue, 0, len(l.calls))
	}
	if len(l.calls) > 0 {
		return true
	}
	if l.batched {
		p.batchedLanes--
	}
	p.free = append(p.free, l)
	return false
}

// withdraw removes a call from the queue, if it was not sent yet.
func (p *process) withdraw(c *call) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	at := slices.Index(p.queue, c)
	if at < 0 {
		return false
	}
	p.queue = slices.Delete(p.queue, at, at+1)
	return true
}
