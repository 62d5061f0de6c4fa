package audit

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/cluster/auditlog"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// refusalInterval is how often the counts of repeated refusals are recorded.
	refusalInterval = time.Minute
	// maxRefusals is the number of distinct refusals per caller that are counted by key name.
	// Further refusals are counted without regard to the key.
	maxRefusals = 16
)

// A refusalCounter aggregates repeated refusals of the same operation, so that an unauthorised caller
// cannot flood a sink. The first refusal is recorded immediately, and repetitions as a periodic count.
type refusalCounter struct {
	repeated map[auditlog.Record]*repetitions // keyed by the first refusal's record, without the chain fields
	perActor map[string]int                   // the number of entries in repeated for each actor
	timer    *time.Timer                      // nil while repeated is empty
}

type repetitions struct {
	count int
	since time.Time // the time of the first repetition included in count
}

// isRefusal reports whether an operation with this outcome failed without revealing anything that a
// device computed with the key. An empty outcome means success.
func isRefusal(outcome api.Code) bool {
	return outcome != "" && outcome != api.CodeDecryption && outcome != api.CodeDevice && outcome != api.CodeInternal
}

// countRefusal counts r and returns true if it repeats a recent refusal. Otherwise it starts tracking r
// and returns false, and the caller must record r. The caller must hold s.mu.
func (s *Sinks) countRefusal(r auditlog.Record) bool {
	f := &s.refusals
	if f.repeated[r] == nil && f.perActor[r.Actor] >= maxRefusals {
		r.Target, r.Device = "(other keys)", "" // a caller can invent any number of key names
	}
	if seen := f.repeated[r]; seen != nil {
		if seen.count++; seen.count == 1 {
			seen.since = s.node.Now()
		}
		return true
	}
	if f.timer == nil {
		f.repeated, f.perActor = map[auditlog.Record]*repetitions{}, map[string]int{}
		f.timer = time.AfterFunc(refusalInterval, s.flushRefusals)
	}
	f.repeated[r] = &repetitions{}
	f.perActor[r.Actor]++
	return false
}

// flushRefusals records the counts of repeated refusals, and stops tracking those that were not repeated.
func (s *Sinks) flushRefusals() {
	s.mu.Lock()
	defer s.mu.Unlock()
	f := &s.refusals
	if s.uses.ended {
		return
	}
	for r, seen := range f.repeated {
		if seen.count == 0 {
			delete(f.repeated, r)
			f.perActor[r.Actor]--
		}
	}
	if len(f.repeated) == 0 {
		*f = refusalCounter{}
		return
	}
	s.recordCounts()
	f.timer.Reset(refusalInterval)
}

// recordCounts appends a summary record for each repeated refusal and resets its count. If the backlog
// has no capacity, the count keeps accumulating. The caller must hold s.mu.
func (s *Sinks) recordCounts() {
	all := s.refusals.repeated
	inOrder := func(a, b auditlog.Record) int {
		return cmp.Or(all[a].since.Compare(all[b].since), cmp.Compare(a.Target, b.Target))
	}
	for _, r := range slices.SortedFunc(maps.Keys(all), inOrder) {
		if seen := all[r]; seen.count > 0 && s.ensureCapacity() {
			r.Detail = fmt.Sprintf("%d more since %s", seen.count, auditlog.FormatTime(seen.since))
			s.appendRecord(r)
			seen.count = 0
		}
	}
}
