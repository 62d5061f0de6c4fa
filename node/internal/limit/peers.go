package limit

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	// MethodConsume asks the member that counts for a client to count uses.
	MethodConsume = "limit.take"
	// MethodCounts asks a member for the counts that it knows.
	MethodCounts = "limit.counts"

	copyEvery   = time.Second // how often a node copies the counts of each member
	copyTimeout = time.Second
	takeTimeout = 2 * copyTimeout // the member may have to copy counts first
	maxPage     = 2000            // counts in one answer
)

// peer is what this node knows of another member.
type peer struct {
	copying wait.Lock
	next    CountsRequest // under copying
	asked   atomic.Bool   // for its counts, since this node's start
	silent  atomic.Bool   // it did not answer the last call
	sought  atomic.Bool   // count has asked it in vain since it fell silent
}

func (l *Limiter) peer(id dkek.NodeID) *peer {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.peers[id] == nil {
		l.peers[id] = &peer{copying: wait.NewLock()}
	}
	return l.peers[id]
}

// counters returns the members in the order in which they count for a client. All nodes find the same
// order, and it is another one for each client.
func counters(view *fsm.View, client dkek.Fingerprint) []dkek.NodeID {
	type ranked struct {
		id   dkek.NodeID
		rank [sha256.Size]byte
	}
	var all []ranked
	for m := range view.Members() {
		all = append(all, ranked{m.ID, sha256.Sum256(append(client[:], m.ID[:]...))})
	}
	slices.SortFunc(all, func(a, b ranked) int { return bytes.Compare(a.rank[:], b.rank[:]) })
	ids := make([]dkek.NodeID, len(all))
	for i, r := range all {
		ids[i] = r.id
	}
	return ids
}

// take has uses counted by the first of the client's counters that answers. That is this node at the
// latest.
func (l *Limiter) take(ctx context.Context, view *fsm.View, client dkek.Fingerprint, q ConsumeRequest) (taken ConsumeResponse, err error) {
	for _, id := range counters(view, client) {
		if id == l.node.ID() {
			break
		}
		p := l.peer(id)
		if p.silent.Load() {
			continue
		}
		asking, cancel := context.WithTimeout(ctx, l.node.ScaleTimeout(takeTimeout))
		err = l.node.CallMember(asking, id, MethodConsume, q, &taken)
		cancel()
		if err == nil || ctx.Err() != nil {
			return taken, err
		}
		p.silent.Store(true)
	}
	return l.count(ctx, l.node.ID(), q)
}

func (l *Limiter) answerTake(ctx context.Context, from *fsm.Member, q ConsumeRequest) (ConsumeResponse, error) {
	valid := func(quota Quota) bool {
		return q.Uses <= quota.Count && quota.Count <= fsm.MaxUseCount && quota.Seconds > 0 && quota.Seconds <= uint64(fsm.MaxUsePeriod/time.Second)
	}
	if q.Uses == 0 || len(q.Quotas) > fsm.MaxUseLimits || slices.ContainsFunc(q.Quotas, func(quota Quota) bool { return !valid(quota) }) {
		return ConsumeResponse{}, local.BadRequest("no limit allows such uses")
	}
	if l.ledger.full() {
		return ConsumeResponse{}, &fsm.Error{Code: fsm.TooMany, Message: "this node has no room for further counts"}
	}
	return l.count(ctx, from.ID, q)
}

// count counts uses here. Others may have counted while this node was down or cut off. So it first
// copies the counts of the members that it has not asked yet, and of the asking one if that was silent.
func (l *Limiter) count(ctx context.Context, via dkek.NodeID, q ConsumeRequest) (ConsumeResponse, error) {
	var copying sync.WaitGroup
	for m := range l.node.View().Members() {
		if m.ID == l.node.ID() {
			continue
		}
		p := l.peer(m.ID)
		if lags := func() bool { return !p.asked.Load() || m.ID == via && p.silent.Load() && !p.sought.Load() }; lags() {
			copying.Go(func() {
				if p.copying.Acquire(ctx) == nil {
					defer p.copying.Release()
					if lags() {
						l.copyFrom(ctx, m.ID, p)
						p.sought.Store(m.ID == via && p.silent.Load()) // if calls pass one way only, no further use waits
					}
				}
			})
		}
	}
	copying.Wait()
	if err := ctx.Err(); err != nil {
		return ConsumeResponse{}, fmt.Errorf("node: counting the use: %w", err)
	}
	return l.ledger.take(q, via, time.Now()), nil
}

// copyFrom fetches the counts that have changed at a member. The caller holds p.copying.
func (l *Limiter) copyFrom(ctx context.Context, id dkek.NodeID, p *peer) {
	var err error
	for pages, more := 0, true; more && err == nil && pages <= maxEntries/maxPage; pages++ {
		var answer CountsResponse
		asking, cancel := context.WithTimeout(ctx, l.node.ScaleTimeout(copyTimeout))
		if err = l.node.CallMember(asking, id, MethodCounts, p.next, &answer); err == nil {
			l.ledger.merge(answer.Counts[:min(len(answer.Counts), maxPage)], time.Now())
			p.next, more = answer.Next, answer.More
		}
		cancel()
	}
	if ctx.Err() == nil {
		p.silent.Store(err != nil)
		p.asked.Store(true)
		if err == nil {
			p.sought.Store(false)
		}
	}
}

// keep copies the members' counts and saves them, as long as any client has a limit with a count.
func (l *Limiter) keep(ctx context.Context, changed <-chan struct{}) {
	var saved saving
	defer l.save(&saved)
	ticker := time.NewTicker(copyEvery)
	defer ticker.Stop()
	for counting := anyCount(l.node.View()); ; {
		var tick <-chan time.Time
		if counting {
			tick = ticker.C
		}
		select {
		case <-ctx.Done():
			return
		case <-changed:
			counting = anyCount(l.node.View())
		case <-tick:
			l.copyAll(ctx)
			if time.Since(saved.at) >= saveEvery {
				l.save(&saved)
			}
		}
	}
}

func anyCount(view *fsm.View) bool {
	for client := range view.Clients() {
		if slices.ContainsFunc(client.Limits, func(limit fsm.UseLimit) bool { return limit.Count > 0 }) {
			return true
		}
	}
	return false
}

// copyAll begins to copy from each member. One that is slow delays no other.
func (l *Limiter) copyAll(ctx context.Context) {
	for m := range l.node.View().Members() {
		if m.ID == l.node.ID() {
			continue
		}
		p := l.peer(m.ID)
		select {
		case p.copying <- struct{}{}:
			l.node.Go(func(context.Context) {
				defer p.copying.Release()
				l.copyFrom(ctx, m.ID, p)
			})
		default:
		}
	}
}
