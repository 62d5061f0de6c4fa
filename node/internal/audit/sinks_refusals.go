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
	// refusalInterval is how long repetitions of a refusal are counted before their record is made.
	refusalInterval = time.Minute
	// maxRefusals is how many different refusals of one caller are counted with their key.
	maxRefusals = 16
)

// refusalCounter counts the refused uses that repeat an earlier one, so that a caller without the right
// to a result cannot fill a sink.
type refusalCounter struct {
	repeated map[auditlog.Record]*repetitions // by the record of the first, before it is chained
	perActor map[string]int                   // entries of repeated
	timer    *time.Timer                      // nil while repeated is empty
}

type repetitions struct {
	count int
	since time.Time // of the first that is counted
}

// isRefusal reports whether a use with this outcome tells its caller nothing that a device has
// computed with the key.
func isRefusal(outcome api.Code) bool {
	return outcome != "" && outcome != api.CodeDecryption && outcome != api.CodeDevice && outcome != api.CodeInternal
}

// countRefusal returns true if it has counted a refusal. Otherwise that needs a record of its own.
func (s *Sinks) countRefusal(r auditlog.Record) bool {
	f := &s.refusals
	if f.repeated[r] == nil && f.perActor[r.Actor] >= maxRefusals {
		r.Target, r.Device = "(other keys)", "" // a caller can make up any number of names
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

// flushRefusals forgets the refusals that were not repeated, and records the counts of the others.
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

// recordCounts makes one record for each refusal that was repeated. If the backlog has no room, the
// count goes on.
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
