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

	syncInterval   = time.Second // how often a node copies the counts of each member
	syncTimeout    = time.Second
	consumeTimeout = 2 * syncTimeout // the member may have to copy counts first
	maxPage        = 2000            // counts in one answer
)

// peer is what this node knows of another member.
type peer struct {
	syncLock      wait.Lock
	next          CountsRequest // under copying
	syncAttempted atomic.Bool   // for its counts, since this node's start
	unreachable   atomic.Bool   // it did not answer the last call
	resyncFailed  atomic.Bool   // count has asked it in vain since it fell silent
}

func (l *Limiter) peer(id dkek.NodeID) *peer {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.peers[id] == nil {
		l.peers[id] = &peer{syncLock: wait.NewLock()}
	}
	return l.peers[id]
}

// rankMembers returns the members in the order in which they count for a client. All nodes find the same
// order, and it is another one for each client.
func rankMembers(view *fsm.View, client dkek.Fingerprint) []dkek.NodeID {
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

// consume has uses counted by the first of the client's counters that answers. That is this node at the
// latest.
func (l *Limiter) consume(ctx context.Context, view *fsm.View, client dkek.Fingerprint, q ConsumeRequest) (resp ConsumeResponse, err error) {
	for _, id := range rankMembers(view, client) {
		if id == l.node.ID() {
			break
		}
		p := l.peer(id)
		if p.unreachable.Load() {
			continue
		}
		callCtx, cancel := context.WithTimeout(ctx, l.node.ScaleTimeout(consumeTimeout))
		err = l.node.CallMember(callCtx, id, MethodConsume, q, &resp)
		cancel()
		if err == nil || ctx.Err() != nil {
			return resp, err
		}
		p.unreachable.Store(true)
	}
	return l.consumeLocally(ctx, l.node.ID(), q)
}

func (l *Limiter) handleConsume(ctx context.Context, from *fsm.Member, q ConsumeRequest) (ConsumeResponse, error) {
	valid := func(quota Quota) bool {
		return q.Uses <= quota.Count && quota.Count <= fsm.MaxUseCount && quota.Seconds > 0 && quota.Seconds <= uint64(fsm.MaxUsePeriod/time.Second)
	}
	if q.Uses == 0 || len(q.Quotas) > fsm.MaxUseLimits || slices.ContainsFunc(q.Quotas, func(quota Quota) bool { return !valid(quota) }) {
		return ConsumeResponse{}, local.BadRequest("no limit allows such uses")
	}
	if l.ledger.isFull() {
		return ConsumeResponse{}, &fsm.Error{Code: fsm.TooMany, Message: "this node has no room for further counts"}
	}
	return l.consumeLocally(ctx, from.ID, q)
}

// consumeLocally counts uses here. Others may have counted while this node was down or cut off. So it first
// copies the counts of the members that it has not asked yet, and of the asking one if that was silent.
func (l *Limiter) consumeLocally(ctx context.Context, via dkek.NodeID, q ConsumeRequest) (ConsumeResponse, error) {
	var wg sync.WaitGroup
	for m := range l.node.View().Members() {
		if m.ID == l.node.ID() {
			continue
		}
		p := l.peer(m.ID)
		if needsSync := func() bool {
			return !p.syncAttempted.Load() || m.ID == via && p.unreachable.Load() && !p.resyncFailed.Load()
		}; needsSync() {
			wg.Go(func() {
				if p.syncLock.Acquire(ctx) == nil {
					defer p.syncLock.Release()
					if needsSync() {
						l.syncFrom(ctx, m.ID, p)
						p.resyncFailed.Store(m.ID == via && p.unreachable.Load()) // if calls pass one way only, no further use waits
					}
				}
			})
		}
	}
	wg.Wait()
	if err := ctx.Err(); err != nil {
		return ConsumeResponse{}, fmt.Errorf("node: counting the use: %w", err)
	}
	return l.ledger.consume(q, via, time.Now()), nil
}

// syncFrom fetches the counts that have changed at a member. The caller holds p.copying.
func (l *Limiter) syncFrom(ctx context.Context, id dkek.NodeID, p *peer) {
	var err error
	for pages, more := 0, true; more && err == nil && pages <= maxEntries/maxPage; pages++ {
		var resp CountsResponse
		callCtx, cancel := context.WithTimeout(ctx, l.node.ScaleTimeout(syncTimeout))
		if err = l.node.CallMember(callCtx, id, MethodCounts, p.next, &resp); err == nil {
			l.ledger.merge(resp.Counts[:min(len(resp.Counts), maxPage)], time.Now())
			p.next, more = resp.Next, resp.More
		}
		cancel()
	}
	if ctx.Err() == nil {
		p.unreachable.Store(err != nil)
		p.syncAttempted.Store(true)
		if err == nil {
			p.resyncFailed.Store(false)
		}
	}
}

// syncLoop copies the members' counts and saves them, as long as any client has a limit with a count.
func (l *Limiter) syncLoop(ctx context.Context, changed <-chan struct{}) {
	var saved saveState
	defer l.save(&saved)
	ticker := time.NewTicker(syncInterval)
	defer ticker.Stop()
	for counting := hasRateLimit(l.node.View()); ; {
		var tick <-chan time.Time
		if counting {
			tick = ticker.C
		}
		select {
		case <-ctx.Done():
			return
		case <-changed:
			counting = hasRateLimit(l.node.View())
		case <-tick:
			l.startSyncs(ctx)
			if time.Since(saved.at) >= saveInterval {
				l.save(&saved)
			}
		}
	}
}

func hasRateLimit(view *fsm.View) bool {
	for client := range view.Clients() {
		if slices.ContainsFunc(client.Limits, func(limit fsm.UseLimit) bool { return limit.Count > 0 }) {
			return true
		}
	}
	return false
}

// startSyncs begins to copy from each member. One that is slow delays no other.
func (l *Limiter) startSyncs(ctx context.Context) {
	for m := range l.node.View().Members() {
		if m.ID == l.node.ID() {
			continue
		}
		p := l.peer(m.ID)
		select {
		case p.syncLock <- struct{}{}:
			l.node.Go(func(context.Context) {
				defer p.syncLock.Release()
				l.syncFrom(ctx, m.ID, p)
			})
		default:
		}
	}
}
