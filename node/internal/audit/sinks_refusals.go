package audit

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/auditlog"
)

const (
	// refusalInterval is how often the counts of repeated refusals are recorded.
	refusalInterval = time.Minute
	// maxRefusals is the number of distinct refusals per caller that are counted by key name.
	// Further refusals are counted without regard to the key.
	maxRefusals = 16
)

// A refusalCounter aggregates repeated refusals of the same operation, so that an unauthorised caller
// cannot flood the audit log. The first refusal is recorded immediately, and repetitions as a periodic count.
//
// A refusal is identified by its audit record, before that has a time, a sequence number or a hash. The
// record's Actor is the caller's fingerprint, and its Target is normally the name of the key.
type refusalCounter struct {
	repeated map[auditlog.Record]*repetitions // the recent refusals
	perActor map[string]int                   // the number of entries in repeated for each caller
	timer    *time.Timer                      // nil while repeated is empty
}

type repetitions struct {
	count int
	since time.Time // the time of the first repetition included in count
}

// isRefusal reports whether an operation with this outcome failed without revealing anything that a
// device computed with the key. Any other operation needs a record of its own. For example, a failed
// decryption is not a refusal, because the caller learns that the ciphertext is invalid under the key.
func isRefusal(outcome api.Code) bool {
	succeeded := outcome == ""
	mayHaveUsedKey := outcome == api.CodeDecryption || outcome == api.CodeDevice || outcome == api.CodeInternal
	return !succeeded && !mayHaveUsedKey
}

// countRefusal counts r and returns true if it repeats a recent refusal. Otherwise it starts tracking r
// and returns false, and the caller must record r. The caller must hold s.mu.
func (s *Sinks) countRefusal(r auditlog.Record) (isRepeat bool) {
	counter := &s.refusals
	if counter.repeated[r] == nil && counter.perActor[r.Actor] >= maxRefusals {
		// An actor can invent any number of key names, so merge the excess into one entry.
		r.Target, r.Device = "(other keys)", ""
	}
	if repeats := counter.repeated[r]; repeats != nil {
		repeats.count++
		if repeats.count == 1 {
			repeats.since = s.node.Now()
		}
		return true
	}
	if counter.timer == nil {
		counter.repeated = map[auditlog.Record]*repetitions{}
		counter.perActor = map[string]int{}
		counter.timer = time.AfterFunc(refusalInterval, s.flushRefusals)
	}
	counter.repeated[r] = &repetitions{}
	counter.perActor[r.Actor]++
	return false
}

// flushRefusals records the counts of repeated refusals, and stops tracking those that were not repeated.
func (s *Sinks) flushRefusals() {
	s.mu.Lock()
	defer s.mu.Unlock()
	counter := &s.refusals
	if s.uses.ended {
		return // the node is stopping, and has appended its final record
	}
	for r, repeats := range counter.repeated {
		if repeats.count == 0 {
			delete(counter.repeated, r)
			counter.perActor[r.Actor]--
		}
	}
	if len(counter.repeated) == 0 {
		*counter = refusalCounter{}
		return
	}
	s.recordCounts()
	counter.timer.Reset(refusalInterval)
}

// recordCounts queues a summary record for each repeated refusal and resets its count. If the queue of
// undelivered records has no capacity, the count keeps accumulating. The caller must hold s.mu.
func (s *Sinks) recordCounts() {
	repeated := s.refusals.repeated
	oldestFirst := func(a, b auditlog.Record) int {
		return cmp.Or(repeated[a].since.Compare(repeated[b].since), cmp.Compare(a.Target, b.Target))
	}
	for _, r := range slices.SortedFunc(maps.Keys(repeated), oldestFirst) {
		repeats := repeated[r]
		if repeats.count == 0 {
			continue
		}
		hasCapacity := s.ensureCapacity() // may drop the oldest queued record
		if hasCapacity {
			r.Detail = fmt.Sprintf("%d more since %s", repeats.count, auditlog.FormatTime(repeats.since))
			s.appendRecord(r)
			repeats.count = 0
		}
	}
}
