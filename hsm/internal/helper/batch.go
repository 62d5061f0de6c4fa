package helper

import (
	"runtime"
	"slices"
)

// A lane is a socket to one goroutine in the helper process. Calls of [Helper.CallTogether] share a limited number of
// lanes, the batched lanes. While all of those are busy, further calls are queued. When a batched lane becomes idle,
// it sends several queued requests in one write, which saves system calls and context switches.

// maxBatchedLanes limits how many lanes carry calls of CallTogether at the same time.
var maxBatchedLanes = runtime.NumCPU()

// releaseLane is called when all responses on l have been read. It either frees l, or sends a batch of queued calls
// on l and passes l to the first of their callers, which reads all the responses. If the write fails, the process is
// shut down, and the calls fail with errUnwritten, so that they can be retried in a new process.
func (p *process) releaseLane(l *lane) {
	if hasBatch := p.fillBatchOrFree(l); !hasBatch {
		return
	}
	if err := l.out.flush(); err == nil {
		l.calls[0].reply <- reply{lane: l}
		return
	}
	p.shutdown()
	for _, c := range l.calls {
		c.reply <- reply{err: errUnwritten}
	}
}

// fillBatchOrFree moves a fair share of the queued calls into l's write buffer and returns true. If the queue is empty
// or l is not a batched lane, it frees l and returns false.
func (p *process) fillBatchOrFree(l *lane) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	l.calls, l.wasQueued = l.calls[:0], true
	if l.batched {
		fairShare := (len(p.queue) + maxBatchedLanes - 1) / maxBatchedLanes // per lane, rounded up
		for _, c := range p.queue[:fairShare] {
			if !l.out.fits(c.request) {
				break
			}
			// add copies the request. That must happen under p.mu: once the lock is released, the caller can abandon
			// its call and wipe the request. The request fits in the buffer, so add cannot fail.
			_ = l.out.add(c.request)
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
	p.freeLanes = append(p.freeLanes, l)
	return false
}

// withdraw removes c from the queue and reports whether it was still there.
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
