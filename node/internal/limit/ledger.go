package limit

import (
	"cmp"
	"crypto/sha256"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// This file counts key operations against rate limits (quotas), over a sliding window that is divided into time
// slots. Normally one member counts all operations of a client ([ledger.consume]). The other members copy its
// counts ([ledger.changes], [ledger.merge]), so that they can take over.
//
// A run is the lifetime of one node process, and has a random ID. Each count belongs to the run that created it,
// so a quota's usage is the sum over all runs and unexpired slots.
//
// A client may retry a request at another node. To count such a request only once, the ledger also stores the
// digests of recent requests.

const (
	// slotsPerPeriod is the number of time slots in a limit's sliding window. The operations in one slot expire
	// together, so an operation can count for up to one slot longer than the period.
	slotsPerPeriod = 60
	// maxEntries bounds the memory that other members can make a node use. It is large enough for all the limits
	// that the replicated state can hold.
	maxEntries = 1 << 20
	// retryWindow is how long a counted request is remembered, in case the client retries it at another node.
	// Requests can be evicted sooner if more than maxRecent arrive in that time.
	retryWindow = 30 * time.Second
	maxRecent   = 1 << 14
)

// clampedDuration converts n milliseconds, an untrusted value from another node or a file, to a duration. It caps
// the result at the longest time for which an operation can count.
func clampedDuration(n uint64) time.Duration {
	const longest = fsm.MaxUsePeriod + fsm.MaxUsePeriod/slotsPerPeriod
	return time.Duration(min(n, uint64(longest/time.Millisecond))) * time.Millisecond
}

func ceilMillis(d time.Duration) uint64 { return uint64((d + time.Millisecond - 1) / time.Millisecond) }

// quotaID identifies one rate limit of one client. See quotaOf.
type quotaID [16]byte

// Quota is a rate limit: at most Count operations within any period of Seconds.
type Quota struct {
	ID      quotaID `cbor:"1,keyasint"`
	Count   uint64  `cbor:"2,keyasint"`
	Seconds uint64  `cbor:"3,keyasint"`
}

// ConsumeRequest is the request of [MethodConsume]. It charges Uses operations to all of Quotas, or to none.
type ConsumeRequest struct {
	Quotas   []Quota `cbor:"1,keyasint"`
	Uses     uint64  `cbor:"2,keyasint"`
	Digest   []byte  `cbor:"3,keyasint,omitempty"` // hash of the client's request; nil disables deduplication
	Repeated bool    `cbor:"4,keyasint,omitempty"` // whether the client marked its request as a retry
}

// ConsumeResponse is the response to a [ConsumeRequest].
type ConsumeResponse struct {
	Wait  uint64 `cbor:"1,keyasint,omitempty"` // milliseconds until all quotas have capacity; 0 if admitted
	Quota uint64 `cbor:"2,keyasint,omitempty"` // index of the quota that requires the longest wait
}

// Count is the number of operations that one process has charged to a quota in one time slot. Only that process
// increments it, so the larger of two copies is the newer one.
type Count struct {
	Quota quotaID `cbor:"1,keyasint"`
	Run   uint64  `cbor:"2,keyasint"` // random ID of the process
	Slot  uint64  `cbor:"3,keyasint"` // ID of the time slot, unique within Run
	Uses  uint64  `cbor:"4,keyasint"`
	Left  uint64  `cbor:"5,keyasint"` // milliseconds until expiry; relative, so that clocks need not agree
}

// CountsRequest is the request of [MethodCounts]. It is a cursor that selects the counts which changed after
// version After of the ledger of process Run. The zero value selects all counts.
type CountsRequest struct {
	Run   uint64 `cbor:"1,keyasint,omitempty"`
	After uint64 `cbor:"2,keyasint,omitempty"`
}

// CountsResponse is the response to a [CountsRequest].
type CountsResponse struct {
	Counts []Count       `cbor:"1,keyasint,omitempty"`
	Next   CountsRequest `cbor:"2,keyasint"`           // the cursor for the next request
	More   bool          `cbor:"3,keyasint,omitempty"` // whether another page is available
}

// entry is a Count in memory.
type entry struct {
	run, slot, uses uint64
	expiry          time.Time
	version         uint64 // the ledger's version when the entry last changed
}

// recentRequest records a counted request, so that a retry of it is not counted again.
type recentRequest struct {
	countedAt      time.Time
	receivers      []dkek.NodeID // the nodes at which the request has been admitted
	awaitsOriginal bool          // whether only retries have arrived so far, and not the original
}

// ledger holds the operations that this node and the other members have counted. It is safe for concurrent use.
// The methods whose names end in Locked require mu to be held.
type ledger struct {
	runID uint64 // random ID of this process, different after each start

	mu         sync.Mutex
	quotas     map[quotaID][]entry // each slice is sorted by expiry
	entryCount int                 // total number of entries in quotas
	version    uint64              // incremented whenever an entry is added or increased

	// The counted requests are stored by digest in two generations. When recent is full or older than retryWindow,
	// it replaces older, whose requests are thereby evicted all at once.
	recent, older map[[sha256.Size]byte]*recentRequest
	rotatedAt     time.Time // when recent was created
}

func newLedger() *ledger { return &ledger{runID: rand.Uint64(), quotas: map[quotaID][]entry{}} }

// pruneLocked removes the expired entries of a quota, and returns the remaining ones.
func (l *ledger) pruneLocked(id quotaID, now time.Time) []entry {
	entries := l.quotas[id]
	expired := 0
	for expired < len(entries) && !entries[expired].expiry.After(now) {
		expired++
	}
	if expired == 0 {
		return entries
	}
	l.entryCount -= expired
	entries = entries[expired:]
	if len(entries) == 0 {
		delete(l.quotas, id)
	} else {
		l.quotas[id] = entries
	}
	return entries
}

func (l *ledger) insertLocked(id quotaID, e entry) {
	at, _ := slices.BinarySearchFunc(l.quotas[id], e.expiry,
		func(other entry, expiry time.Time) int { return other.expiry.Compare(expiry) })
	l.quotas[id] = slices.Insert(l.quotas[id], at, e)
	l.entryCount++
}

func totalUses(entries []entry) (uses uint64) {
	for _, e := range entries {
		uses += e.uses
	}
	return uses
}

func (l *ledger) used(id quotaID, now time.Time) uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return totalUses(l.pruneLocked(id, now))
}

func (l *ledger) isFull() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.entryCount >= maxEntries
}

// consume charges a request to all its quotas if they all have capacity, and otherwise returns how long to wait.
// receiver is the node that received the client's request. A duplicate is admitted without being charged.
func (l *ledger) consume(req ConsumeRequest, receiver dkek.NodeID, now time.Time) ConsumeResponse {
	l.mu.Lock()
	defer l.mu.Unlock()
	admitted := ConsumeResponse{Wait: 0}
	if isDuplicate := l.claimDuplicateLocked(req, receiver, now); isDuplicate {
		return admitted
	}

	// For each quota, find how many of the oldest entries must expire before there is capacity for the request.
	// An empty quota always has capacity: the receiver has already refused a request that exceeds a whole quota.
	var longest ConsumeResponse
	for i, quota := range req.Quotas {
		entries := l.pruneLocked(quota.ID, now)
		used := totalUses(entries)
		for _, e := range entries {
			if used+req.Uses <= quota.Count {
				break
			}
			used -= e.uses
			if wait := ceilMillis(e.expiry.Sub(now)); wait > longest.Wait {
				longest = ConsumeResponse{Wait: wait, Quota: uint64(i)}
			}
		}
	}
	if longest.Wait > 0 {
		return longest
	}
	for _, quota := range req.Quotas {
		l.addLocked(quota, req.Uses, now)
	}
	l.recordRequestLocked(req, receiver, now)
	return admitted
}

// addLocked adds uses to this process's current time slot, or starts a new slot. Every operation must count for a
// full period, so a slot is current only while at least that long remains before it expires. With a period of one
// hour, for example, a slot expires after 61 minutes, and collects the operations of its first minute.
func (l *ledger) addLocked(quota Quota, uses uint64, now time.Time) {
	l.version++
	period := time.Duration(quota.Seconds) * time.Second
	entries := l.quotas[quota.ID]
	for i := len(entries) - 1; i >= 0 && !entries[i].expiry.Before(now.Add(period)); i-- {
		if e := &entries[i]; e.run == l.runID {
			e.uses += uses
			e.version = l.version
			return
		}
	}
	// A version number is never reused within a run, so it also serves as the new slot's ID.
	l.insertLocked(quota.ID, entry{run: l.runID, slot: l.version, uses: uses,
		expiry: now.Add(period + period/slotsPerPeriod), version: l.version})
}

// claimDuplicateLocked reports whether req was already counted when the client sent it to another node. If so, it
// records receiver, so that each node can perform a counted request only once.
func (l *ledger) claimDuplicateLocked(req ConsumeRequest, receiver dkek.NodeID, now time.Time) bool {
	if len(req.Digest) != sha256.Size {
		return false
	}
	digest := [sha256.Size]byte(req.Digest)
	counted := cmp.Or(l.recent[digest], l.older[digest])
	if counted == nil || now.Sub(counted.countedAt) > retryWindow || slices.Contains(counted.receivers, receiver) {
		return false
	}
	if isOriginal := !req.Repeated; isOriginal {
		// A slow original may arrive after its retry. A second original, however, is a separate request.
		if !counted.awaitsOriginal {
			return false
		}
		counted.awaitsOriginal = false
	}
	counted.receivers = append(counted.receivers, receiver)
	return true
}

// recordRequestLocked stores a counted request for claimDuplicateLocked, unless the request has no digest.
func (l *ledger) recordRequestLocked(req ConsumeRequest, receiver dkek.NodeID, now time.Time) {
	if len(req.Digest) != sha256.Size {
		return
	}
	if len(l.recent) >= maxRecent || now.Sub(l.rotatedAt) > retryWindow {
		l.older = l.recent
		l.recent = map[[sha256.Size]byte]*recentRequest{}
		l.rotatedAt = now
	}
	digest := [sha256.Size]byte(req.Digest)
	l.recent[digest] = &recentRequest{countedAt: now, receivers: []dkek.NodeID{receiver}, awaitsOriginal: req.Repeated}
}

// merge adds counts that were received from another node or loaded from disk. It ignores this process's own counts,
// for which the ledger is authoritative, and drops new entries once the ledger is full.
func (l *ledger) merge(counts []Count, now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, c := range counts {
		if c.Run == l.runID || c.Left == 0 {
			continue
		}
		entries := l.pruneLocked(c.Quota, now)
		uses := min(c.Uses, fsm.MaxUseCount)
		i := slices.IndexFunc(entries, func(e entry) bool { return e.run == c.Run && e.slot == c.Slot })
		switch {
		case i >= 0 && entries[i].uses < uses:
			l.version++
			entries[i].uses, entries[i].version = uses, l.version
		case i < 0 && l.entryCount < maxEntries:
			l.version++
			expiry := now.Add(clampedDuration(c.Left))
			l.insertLocked(c.Quota, entry{run: c.Run, slot: c.Slot, uses: uses, expiry: expiry, version: l.version})
		}
	}
}

// changes returns up to pageSize counts that have changed since cursor. If the cursor was issued by another
// process, as happens after this node restarts, it starts from the beginning.
func (l *ledger) changes(cursor CountsRequest, pageSize int, now time.Time) CountsResponse {
	l.mu.Lock()
	defer l.mu.Unlock()
	resp := CountsResponse{Next: CountsRequest{Run: l.runID, After: l.version}}
	if cursor.Run != l.runID {
		cursor.After = 0
	}
	if cursor.After == l.version {
		return resp
	}
	type change struct {
		quota quotaID
		entry
	}
	var changed []change
	for id := range l.quotas {
		unexpired := l.pruneLocked(id, now)
		for _, e := range unexpired {
			if e.version > cursor.After {
				changed = append(changed, change{id, e})
			}
		}
	}
	if len(changed) > pageSize {
		slices.SortFunc(changed, func(a, b change) int { return cmp.Compare(a.version, b.version) })
		changed = changed[:pageSize]
		resp.More = true
		resp.Next.After = changed[pageSize-1].version
	}
	for _, c := range changed {
		left := ceilMillis(c.expiry.Sub(now))
		resp.Counts = append(resp.Counts, Count{Quota: c.quota, Run: c.run, Slot: c.slot, Uses: c.uses, Left: left})
	}
	return resp
}

// sweep removes expired entries and request records, and returns the ledger's version.
func (l *ledger) sweep(now time.Time) uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	for id := range l.quotas {
		l.pruneLocked(id, now)
	}
	if now.Sub(l.rotatedAt) > 2*retryWindow {
		l.recent, l.older = nil, nil
	}
	return l.version
}
