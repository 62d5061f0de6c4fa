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

// A rate limit (quota) applies to the whole cluster, so one member counts all operations of a client in its
// ledger, an in-memory table. The node that receives the client's request, the receiver, calls that member.
// Each node also syncs periodically: it copies the counts from every other member's ledger, so that it can take
// over the counting from a member that becomes unreachable.

const (
	// MethodConsume is the peer call that charges operations to a client's quotas.
	MethodConsume = "limit.take"
	// MethodCounts is the peer call that fetches the counts in a member's ledger.
	MethodCounts = "limit.counts"

	syncInterval   = time.Second // how often a node copies the counts of each member
	syncTimeout    = time.Second
	consumeTimeout = 2 * syncTimeout // the member may have to copy counts first
	maxPageSize    = 2000            // maximum number of counts in one response
)

// peer is the state of this node's synchronisation with another member.
type peer struct {
	syncLock      wait.Lock     // held while the member's counts are being fetched
	cursor        CountsRequest // the cursor for the next fetch; guarded by syncLock
	syncAttempted atomic.Bool   // a fetch has succeeded or failed since this node started
	unreachable   atomic.Bool   // a call to the member failed, and no fetch has succeeded since
	catchUpFailed atomic.Bool   // catchUp has already tried in vain to fetch from the unreachable member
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

// consume sends req to the highest-ranked member that responds. It counts locally if every member that ranks above
// this node is unreachable or fails.
func (l *Limiter) consume(ctx context.Context, view *fsm.View, client dkek.Fingerprint,
	req ConsumeRequest) (resp ConsumeResponse, err error) {
	for _, id := range rankMembers(view, client) {
		if id == l.node.ID() {
			break
		}
		p := l.peer(id)
		if p.unreachable.Load() {
			continue
		}
		callCtx, cancel := context.WithTimeout(ctx, l.node.ScaleTimeout(consumeTimeout))
		err = l.node.CallMember(callCtx, id, MethodConsume, req, &resp)
		cancel()
		if err == nil || ctx.Err() != nil {
			return resp, err
		}
		p.unreachable.Store(true)
	}
	return l.consumeLocally(ctx, l.node.ID(), req)
}

// handleConsume serves [MethodConsume].
func (l *Limiter) handleConsume(ctx context.Context, from *fsm.Member, req ConsumeRequest) (ConsumeResponse, error) {
	isInvalid := func(quota Quota) bool {
		countInRange := req.Uses <= quota.Count && quota.Count <= fsm.MaxUseCount
		periodInRange := quota.Seconds > 0 && quota.Seconds <= uint64(fsm.MaxUsePeriod/time.Second)
		return !countInRange || !periodInRange
	}
	if req.Uses == 0 || len(req.Quotas) > fsm.MaxUseLimits || slices.ContainsFunc(req.Quotas, isInvalid) {
		return ConsumeResponse{}, local.BadRequest(
			"internal error: invalid rate limit request: a count or period is out of range")
	}
	if l.ledger.isFull() {
		return ConsumeResponse{}, &fsm.Error{
			Code:    fsm.TooMany,
			Message: "this node has too many rate limit counters, and cannot count the operation until some expire",
		}
	}
	return l.consumeLocally(ctx, from.ID, req)
}

// consumeLocally charges req to this node's ledger. Other members may have counted operations while this node was
// down or partitioned, so it first catches up with those members.
func (l *Limiter) consumeLocally(
	ctx context.Context, receiver dkek.NodeID, req ConsumeRequest,
) (ConsumeResponse, error) {
	var wg sync.WaitGroup
	for m := range l.node.View().Members() {
		if m.ID == l.node.ID() {
			continue
		}
		p := l.peer(m.ID)
		isReceiver := m.ID == receiver
		if p.needsCatchUp(isReceiver) {
			wg.Go(func() { l.catchUp(ctx, m.ID, p, isReceiver) })
		}
	}
	wg.Wait()
	if err := ctx.Err(); err != nil {
		return ConsumeResponse{}, fmt.Errorf("node: cannot check the rate limit: %w", err)
	}
	return l.ledger.consume(req, receiver, time.Now()), nil
}

// needsCatchUp reports whether the member's counts must be fetched before this node counts a request. isReceiver
// specifies whether the member has forwarded that request.
func (p *peer) needsCatchUp(isReceiver bool) bool {
	if !p.syncAttempted.Load() {
		return true // the member may have counted operations before this node started
	}
	// A request from a member that this node could not reach suggests the end of a partition, during which that member
	// counted locally. Try to fetch its counts only once: the member may be able to call this node but not the
	// reverse, and a failing fetch would then delay every request.
	return isReceiver && p.unreachable.Load() && !p.catchUpFailed.Load()
}

// catchUp fetches a member's counts, unless another goroutine has done so while this one waited for p.syncLock.
func (l *Limiter) catchUp(ctx context.Context, id dkek.NodeID, p *peer, isReceiver bool) {
	if err := p.syncLock.Acquire(ctx); err != nil {
		return // ctx is done, which the caller reports
	}
	defer p.syncLock.Release()
	if p.needsCatchUp(isReceiver) {
		l.syncFrom(ctx, id, p)
		p.catchUpFailed.Store(isReceiver && p.unreachable.Load())
	}
}

// syncFrom fetches and merges the counts that have changed at a member. Unless ctx is done, it records in p
// whether the member was reachable. The caller must hold p.syncLock.
func (l *Limiter) syncFrom(ctx context.Context, id dkek.NodeID, p *peer) {
	err := l.fetchAndMerge(ctx, id, p)
	if ctx.Err() != nil {
		return
	}
	p.unreachable.Store(err != nil)
	p.syncAttempted.Store(true)
	if err == nil {
		p.catchUpFailed.Store(false)
	}
}

// fetchAndMerge merges a member's changed counts into the ledger, page by page, and advances p's cursor.
func (l *Limiter) fetchAndMerge(ctx context.Context, id dkek.NodeID, p *peer) error {
	const maxPages = maxEntries/maxPageSize + 1 // enough for a full ledger; a faulty member might never finish
	for range maxPages {
		var resp CountsResponse
		callCtx, cancel := context.WithTimeout(ctx, l.node.ScaleTimeout(syncTimeout))
		err := l.node.CallMember(callCtx, id, MethodCounts, p.cursor, &resp)
		cancel()
		if err != nil {
			return err
		}
		l.ledger.merge(resp.Counts[:min(len(resp.Counts), maxPageSize)], time.Now())
		p.cursor = resp.Next
		if !resp.More {
			break
		}
	}
	return nil
}

// syncLoop periodically fetches the members' counts and saves the ledger. It is idle while no client has a rate
// limit, and saves once more when ctx is done.
func (l *Limiter) syncLoop(ctx context.Context, clientsChanged <-chan struct{}) {
	var saved saveState
	defer l.save(&saved)
	ticker := time.NewTicker(syncInterval)
	defer ticker.Stop()
	counting := hasRateLimit(l.node.View())
	for {
		var tick <-chan time.Time // nil disables its case
		if counting {
			tick = ticker.C
		}
		select {
		case <-ctx.Done():
			return
		case <-clientsChanged:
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
		case p.syncLock <- struct{}{}: // acquires the lock, which is a channel, without blocking
			l.node.Go(func(context.Context) {
				defer p.syncLock.Release()
				l.syncFrom(ctx, m.ID, p)
			})
		default:
		}
	}
}
