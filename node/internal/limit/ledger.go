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

const (
	// slotsPerPeriod is into how many parts the period of a limit is divided. Uses of one part expire together,
	// so a use counts for up to one part longer than the period.
	slotsPerPeriod = 60
	// maxEntries bounds the memory that other members can make a node use. All limits that the state
	// allows fit.
	maxEntries = 1 << 20
	// retryWindow is how long a request is remembered, in case the client repeats it at another node.
	// It is remembered for less if there are more than maxRecent in that time.
	retryWindow = 30 * time.Second
	maxRecent   = 1 << 14
)

// clampedDuration converts a time that another node or a file has given. It is bounded by the longest time
// for which a use counts.
func clampedDuration(n uint64) time.Duration {
	return time.Duration(min(n, uint64((fsm.MaxUsePeriod+fsm.MaxUsePeriod/slotsPerPeriod)/time.Millisecond))) * time.Millisecond
}

func ceilMillis(d time.Duration) uint64 { return uint64((d + time.Millisecond - 1) / time.Millisecond) }

type quotaID [16]byte

// Quota is the number of uses that one limit allows.
type Quota struct {
	ID      quotaID `cbor:"1,keyasint"`
	Count   uint64  `cbor:"2,keyasint"`
	Seconds uint64  `cbor:"3,keyasint"`
}

// ConsumeRequest asks to count the uses of one request against all its quotas, or against none.
type ConsumeRequest struct {
	Quotas   []Quota `cbor:"1,keyasint"`
	Uses     uint64  `cbor:"2,keyasint"`
	Digest   []byte  `cbor:"3,keyasint,omitempty"` // see Operation.digest
	Repeated bool    `cbor:"4,keyasint,omitempty"` // see Request
}

// ConsumeResponse is the answer to a Take.
type ConsumeResponse struct {
	Wait  uint64 `cbor:"1,keyasint,omitempty"` // milliseconds until there is room; 0: the uses were counted
	Quota uint64 `cbor:"2,keyasint,omitempty"` // the index of the quota that has room last
}

// Count is the number of uses that one process has counted against a quota in one slot of time. Only
// that process raises it, so of two copies the larger is the newer.
type Count struct {
	Quota quotaID `cbor:"1,keyasint"`
	Run   uint64  `cbor:"2,keyasint"` // the process
	Slot  uint64  `cbor:"3,keyasint"`
	Uses  uint64  `cbor:"4,keyasint"`
	Left  uint64  `cbor:"5,keyasint"` // milliseconds for which they still count; so clocks need not agree
}

// CountsRequest asks for the counts that have changed since an earlier answer.
type CountsRequest struct {
	Run   uint64 `cbor:"1,keyasint,omitempty"`
	After uint64 `cbor:"2,keyasint,omitempty"`
}

// CountsResponse is the answer to a CountsRequest.
type CountsResponse struct {
	Counts []Count       `cbor:"1,keyasint,omitempty"`
	Next   CountsRequest `cbor:"2,keyasint"`
	More   bool          `cbor:"3,keyasint,omitempty"`
}

// entry is a Count in memory.
type entry struct {
	run, slot, uses uint64
	expiry          time.Time
	version         uint64 // the ledger's version
}

// recentRequest is a request that was counted lately.
type recentRequest struct {
	at       time.Time
	via      []dkek.NodeID // the nodes that it was sent to
	repeated bool
}

// ledger has the uses that this node and others have counted.
type ledger struct {
	run uint64 // random for each start

	mu      sync.Mutex
	quotas  map[quotaID][]entry // ascending by ends
	entries int
	version uint64 // grows with each change
	// recent has two generations of requests; the older is dropped as a whole.
	recent    [2]map[[sha256.Size]byte]*recentRequest
	rotatedAt time.Time
}

func newLedger() *ledger { return &ledger{run: rand.Uint64(), quotas: map[quotaID][]entry{}} }

// pruneLocked drops the expired entries of a quota, and returns the others.
func (l *ledger) pruneLocked(id quotaID, now time.Time) []entry {
	entries := l.quotas[id]
	expired := 0
	for expired < len(entries) && !entries[expired].expiry.After(now) {
		expired++
	}
	if expired == 0 {
		return entries
	}
	l.entries -= expired
	if entries = entries[expired:]; len(entries) == 0 {
		delete(l.quotas, id)
	} else {
		l.quotas[id] = entries
	}
	return entries
}

func (l *ledger) insertLocked(id quotaID, e entry) {
	at, _ := slices.BinarySearchFunc(l.quotas[id], e.expiry, func(other entry, expiry time.Time) int { return other.expiry.Compare(expiry) })
	l.quotas[id] = slices.Insert(l.quotas[id], at, e)
	l.entries++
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
	return l.entries >= maxEntries
}

// consume counts the uses of a request that the node via has got, if all quotas have room for them.
func (l *ledger) consume(q ConsumeRequest, via dkek.NodeID, now time.Time) (resp ConsumeResponse) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.claimDuplicateLocked(q, via, now) {
		return resp
	}
	for i, quota := range q.Quotas {
		entries := l.pruneLocked(quota.ID, now)
		for used := totalUses(entries); used+q.Uses > quota.Count && len(entries) > 0; entries = entries[1:] {
			used -= entries[0].uses
			if wait := ceilMillis(entries[0].expiry.Sub(now)); wait > resp.Wait {
				resp = ConsumeResponse{wait, uint64(i)}
			}
		}
	}
	if resp.Wait > 0 {
		return resp
	}
	for _, quota := range q.Quotas {
		l.addLocked(quota, q.Uses, now)
	}
	l.recordRequestLocked(q, via, now)
	return resp
}

func (l *ledger) addLocked(quota Quota, uses uint64, now time.Time) {
	l.version++
	period := time.Duration(quota.Seconds) * time.Second
	entries := l.quotas[quota.ID]
	for i := len(entries) - 1; i >= 0 && !entries[i].expiry.Before(now.Add(period)); i-- {
		if e := &entries[i]; e.run == l.run {
			e.uses, e.version = e.uses+uses, l.version
			return
		}
	}
	l.insertLocked(quota.ID, entry{run: l.run, slot: l.version, uses: uses, expiry: now.Add(period + period/slotsPerPeriod), version: l.version})
}

// claimDuplicateLocked reports whether the request was counted already, when the client sent it to another node.
// Either of the two may arrive first. Each node can do a counted request once.
func (l *ledger) claimDuplicateLocked(q ConsumeRequest, via dkek.NodeID, now time.Time) bool {
	if len(q.Digest) != sha256.Size {
		return false
	}
	digest := [sha256.Size]byte(q.Digest)
	r := cmp.Or(l.recent[0][digest], l.recent[1][digest])
	if r == nil || now.Sub(r.at) > retryWindow || !q.Repeated && !r.repeated || slices.Contains(r.via, via) {
		return false
	}
	r.via, r.repeated = append(r.via, via), r.repeated && q.Repeated
	return true
}

func (l *ledger) recordRequestLocked(q ConsumeRequest, via dkek.NodeID, now time.Time) {
	if len(q.Digest) != sha256.Size {
		return
	}
	if len(l.recent[0]) >= maxRecent || now.Sub(l.rotatedAt) > retryWindow {
		l.recent[0], l.recent[1], l.rotatedAt = map[[sha256.Size]byte]*recentRequest{}, l.recent[0], now
	}
	l.recent[0][[sha256.Size]byte(q.Digest)] = &recentRequest{now, []dkek.NodeID{via}, q.Repeated}
}

// merge adds what another node knows, or what this one knew before its start.
func (l *ledger) merge(counts []Count, now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, c := range counts {
		if c.Run == l.run || c.Left == 0 {
			continue
		}
		entries, uses := l.pruneLocked(c.Quota, now), min(c.Uses, fsm.MaxUseCount)
		switch i := slices.IndexFunc(entries, func(e entry) bool { return e.run == c.Run && e.slot == c.Slot }); {
		case i >= 0 && entries[i].uses < uses:
			l.version++
			entries[i].uses, entries[i].version = uses, l.version
		case i < 0 && l.entries < maxEntries:
			l.version++
			l.insertLocked(c.Quota, entry{c.Run, c.Slot, uses, now.Add(clampedDuration(c.Left)), l.version})
		}
	}
}

// changes returns up to most counts that have changed since an earlier answer. If that was of another
// process, all have.
func (l *ledger) changes(q CountsRequest, pageSize int, now time.Time) CountsResponse {
	l.mu.Lock()
	defer l.mu.Unlock()
	resp := CountsResponse{Next: CountsRequest{l.run, l.version}}
	if q.Run != l.run {
		q.After = 0
	}
	if q.After == l.version {
		return resp
	}
	type change struct {
		quota quotaID
		entry
	}
	var all []change
	for id := range l.quotas {
		for _, e := range l.pruneLocked(id, now) {
			if e.version > q.After {
				all = append(all, change{id, e})
			}
		}
	}
	if len(all) > pageSize {
		slices.SortFunc(all, func(a, b change) int { return cmp.Compare(a.version, b.version) })
		all, resp.More, resp.Next.After = all[:pageSize], true, all[pageSize-1].version
	}
	for _, c := range all {
		resp.Counts = append(resp.Counts, Count{c.quota, c.run, c.slot, c.uses, ceilMillis(c.expiry.Sub(now))})
	}
	return resp
}

// sweep drops all that has expired, and returns the version.
func (l *ledger) sweep(now time.Time) uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	for id := range l.quotas {
		l.pruneLocked(id, now)
	}
	if now.Sub(l.rotatedAt) > 2*retryWindow {
		clear(l.recent[:])
	}
	return l.version
}
