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
	// MethodConsume is the peer call that charges operations to a client's quotas.
	MethodConsume = "limit.take"
	// MethodCounts is the peer call that fetches the counts in a member's ledger.
	MethodCounts = "limit.counts"

	syncInterval   = time.Second // how often a node copies the counts of each member
	syncTimeout    = time.Second
	consumeTimeout = 2 * syncTimeout // the member may have to copy counts first
	maxPage        = 2000            // maximum number of counts in one response
)

// peer is the state of this node's synchronisation with another member.
type peer struct {
	syncLock      wait.Lock     // held while the member's counts are being fetched
	next          CountsRequest // the cursor for the next fetch; guarded by syncLock
	syncAttempted atomic.Bool   // a fetch has succeeded or failed since this node started
	unreachable   atomic.Bool   // a call to the member failed, and no fetch has succeeded since
	resyncFailed  atomic.Bool   // consumeLocally has already tried in vain to fetch from the unreachable member
}

func (l *Limiter) peer(id dkek.NodeID) *peer {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.peers[id] == nil {
		l.peers[id] = &peer{syncLock: wait.NewLock()}
	}
	return l.peers[id]
}

// rankMembers returns the members in order of preference for counting a client's operations. It uses rendezvous
// hashing, so that all nodes compute the same order and the clients are spread across the members.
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

// consume sends q to the highest-ranked member that responds. It counts locally if every member that ranks above
// this node is unreachable or fails.
func (l *Limiter) consume(ctx context.Context, view *fsm.View, client dkek.Fingerprint,
	q ConsumeRequest) (resp ConsumeResponse, err error) {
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

// handleConsume serves [MethodConsume].
func (l *Limiter) handleConsume(ctx context.Context, from *fsm.Member, q ConsumeRequest) (ConsumeResponse, error) {
	valid := func(quota Quota) bool {
		return q.Uses <= quota.Count && quota.Count <= fsm.MaxUseCount &&
			quota.Seconds > 0 && quota.Seconds <= uint64(fsm.MaxUsePeriod/time.Second)
	}
	if q.Uses == 0 || len(q.Quotas) > fsm.MaxUseLimits ||
		slices.ContainsFunc(q.Quotas, func(quota Quota) bool { return !valid(quota) }) {
		return ConsumeResponse{}, local.BadRequest("no limit allows such uses")
	}
	if l.ledger.isFull() {
		return ConsumeResponse{}, &fsm.Error{Code: fsm.TooMany, Message: "this node has no room for further counts"}
	}
	return l.consumeLocally(ctx, from.ID, q)
}

// consumeLocally charges q to this node's ledger. via is the node that received the client's request.
//
// Other members may have counted operations while this node was down or partitioned. It therefore first fetches
// the counts of the members that it has not tried since it started, and those of via if via was unreachable.
func (l *Limiter) consumeLocally(ctx context.Context, via dkek.NodeID, q ConsumeRequest) (ConsumeResponse, error) {
	var wg sync.WaitGroup
	for m := range l.node.View().Members() {
		if m.ID == l.node.ID() {
			continue
		}
		p := l.peer(m.ID)
		needsSync := func() bool {
			return !p.syncAttempted.Load() || (m.ID == via && p.unreachable.Load() && !p.resyncFailed.Load())
		}
		if needsSync() {
			wg.Go(func() {
				if p.syncLock.Acquire(ctx) == nil {
					defer p.syncLock.Release()
					if needsSync() { // another goroutine may have fetched the counts in the meantime
						l.syncFrom(ctx, m.ID, p)
						// If calls succeed in only one direction, later operations must not wait for another fetch.
						p.resyncFailed.Store(m.ID == via && p.unreachable.Load())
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

// syncFrom fetches and merges the counts that have changed at a member. Unless ctx is done, it records in p
// whether the member was reachable. The caller must hold p.syncLock.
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

// syncLoop periodically fetches the members' counts and saves the ledger. It is idle while no client has a rate
// limit, and saves once more when ctx is done.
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

// startSyncs fetches each member's counts in a separate goroutine, so that a slow member does not delay the
// others. It skips members for which a fetch is still running.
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
