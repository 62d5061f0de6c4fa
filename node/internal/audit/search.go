package audit

import (
	"bytes"
	"encoding/json"
	"errors"
	"io/fs"
	"slices"

	"github.com/keycustodian/keycustodian/internal/text/subject"
	"github.com/keycustodian/keycustodian/node/api"
)

// Every change to the replicated state has an audit record, with a sequence number that starts at 1. The
// state evicts old records, so the node also stores them in files. Each file holds one segment: segmentSize
// consecutive records, one to a line. A file can be missing because it expired or the node was down.

const (
	// maxSearched limits the number of records that one request examines. It is checked after each segment.
	maxSearched = 50_000
	// missingFileCost is how much a missing segment counts towards maxSearched.
	missingFileCost = 2
)

// A search holds the state of one call of [FileStore.Search].
type search struct {
	Filter
	page        api.Audit
	limit       int
	newestFirst bool
	cost        int // the work done so far, to be compared with maxSearched
}

// Search returns a page of the change records that match f. It reads recent records from the state and
// evicted ones from this node's files. The page also lists the ranges that were found in neither.
// q.After and q.Before are exclusive bounds on the sequence number. q.Limit must be positive.
//
// Search cannot use a binary search for a time, because a recovery can set the log time back.
func (a *FileStore) Search(state history, q *api.AuditQuery, f Filter) api.Audit {
	last, hash := state.AuditHead()
	s := search{
		Filter: f, limit: q.Limit, newestFirst: q.Newest,
		page: api.Audit{Records: []api.AuditRecord{}, Head: hash.String()},
	}
	if q.Before != 0 {
		last = min(last, q.Before-1)
	}
	if q.After >= last {
		return s.page
	}

	// The records from first to last remain to be searched. Each iteration scans those in the oldest
	// remaining segment, or in the newest if s.newestFirst is set.
	first := q.After + 1
	for {
		part := Range{First: first, Last: last}
		if s.newestFirst {
			part.First = max(first, segmentRange(segmentOf(last)).First)
		} else {
			part.Last = min(last, segmentRange(segmentOf(first)).Last)
		}
		load := a.newLoader(state, part, &s)
		lastExamined := s.scan(load, part)
		if s.newestFirst {
			last = lastExamined - 1
		} else {
			first = lastExamined + 1
		}
		if first > last {
			return s.page
		}
		if len(s.page.Records) == s.limit || s.cost >= maxSearched {
			s.page.Next = lastExamined // the cursor for the next page
			return s.page
		}
	}
}

// A loader returns the record with the given sequence number, and whether that record exists on this node.
// To save decoding, it may return nil and true for a record that exists but cannot match the filter.
type loader func(seq uint64) (r *api.AuditRecord, exists bool)

// scan adds the matching records in part to the page until the page is full. It returns the sequence
// number of the last record examined. A nil load means that the whole part is missing.
func (s *search) scan(load loader, part Range) (seq uint64) {
	if load == nil {
		s.addMissing(part.First, part.Last)
		s.cost += missingFileCost
		if s.newestFirst {
			return part.First
		}
		return part.Last
	}
	for i := uint64(0); i <= part.Last-part.First && len(s.page.Records) < s.limit; i++ {
		seq = part.First + i
		if s.newestFirst {
			seq = part.Last - i
		}
		s.cost++
		r, exists := load(seq)
		if !exists {
			s.addMissing(seq, seq)
		}
		if r == nil {
			continue
		}
		r.ActorName = subject.Value(r.Detail, subject.ActorName) // stored only as an attribute in Detail
		if s.matches(r) {
			s.page.Records = append(s.page.Records, *r)
		}
	}
	return seq
}

// addMissing adds a range of missing records to the page, merging it with the previous one if they are adjacent.
func (s *search) addMissing(first, last uint64) {
	if n := len(s.page.Missing); n > 0 {
		if gap := &s.page.Missing[n-1]; gap.Last+1 == first || last+1 == gap.First {
			gap.First, gap.Last = min(gap.First, first), max(gap.Last, last)
			return
		}
	}
	s.page.Missing = append(s.page.Missing, api.AuditGap{First: first, Last: last})
}

// newLoader returns a loader for part, which must lie within one segment. It returns nil if the node
// has none of the records.
func (a *FileStore) newLoader(state history, part Range, s *search) loader {
	// The newer records of part, from oldestInState on, are still in the state.
	var inState []api.AuditRecord
	oldestInState := part.Last + 1 // beyond part, in case the state has none of them
	for r := range state.Audit(part.First) {
		if r.Seq > part.Last {
			break
		}
		inState = append(inState, RecordToWire(r))
		oldestInState = min(oldestInState, r.Seq)
	}

	// Any older records must come from the segment's file.
	var lines [][]byte
	if oldestInState > part.First {
		name := segmentFile(segmentOf(part.First))
		content, err := a.Node.Files().Read(name)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			a.Node.Logger().Error("audit: old records cannot be read, "+
				"so this node omits them from search results; check the file, or query another node",
				"file", name, "reason", err)
		}
		lines = slices.Collect(bytes.Lines(content))
	}
	if inState == nil && lines == nil {
		return nil
	}
	return func(seq uint64) (*api.AuditRecord, bool) {
		if seq >= oldestInState {
			return &inState[seq-oldestInState], true
		}
		lineIndex := int((seq - 1) % segmentSize)
		if lineIndex >= len(lines) {
			return nil, false
		}
		// mayMatch is a fast test on the undecoded line. It is not used for a file with the wrong number of
		// lines, because only decoding reveals which records such a damaged file is missing.
		if len(lines) == segmentSize && !s.mayMatch(lines[lineIndex]) {
			return nil, true
		}
		var r api.AuditRecord
		if err := json.Unmarshal(lines[lineIndex], &r); err != nil || r.Seq != seq {
			return nil, false
		}
		return &r, true
	}
}
