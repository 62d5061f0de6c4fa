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

const (
	// maxSearched is how many records one request looks at.
	maxSearched = 50_000
	// missingFileCost is what a file that is not there counts towards maxSearched.
	missingFileCost = 2
)

// search fills one page.
type search struct {
	Filter
	page        api.Audit
	limit       int
	newestFirst bool
	cost        int // of maxSearched
}

// Search returns a page of records: those that the state has forgotten from this node's files, as far as
// it has them, and the others from the state. q.Limit must be above 0.
//
// It does not search for a time by halving, because a recovery can set the log's time back.
func (a *FileStore) Search(state history, q *api.AuditQuery, f Filter) api.Audit {
	last, hash := state.AuditHead()
	s := search{Filter: f, limit: q.Limit, newestFirst: q.Newest, page: api.Audit{Records: []api.AuditRecord{}, Head: hash.String()}}
	if q.Before != 0 {
		last = min(last, q.Before-1)
	}
	if q.After >= last {
		return s.page
	}
	// Each round takes the part of one segment at the near end of what is left.
	for first := q.After + 1; ; {
		part := Range{first, min(last, ((first-1)/segmentSize+1)*segmentSize)}
		if q.Newest {
			part = Range{max(first, (last-1)/segmentSize*segmentSize+1), last}
		}
		reached := s.scan(a.newLoader(state, part, &s), part)
		if q.Newest {
			last = reached - 1
		} else {
			first = reached + 1
		}
		if first > last {
			return s.page
		}
		if len(s.page.Records) == s.limit || s.cost >= maxSearched {
			s.page.Next = reached
			return s.page
		}
	}
}

// loader returns the record with a number. It is nil if the node has it, but the filter will not want it.
type loader func(seq uint64) (r *api.AuditRecord, has bool)

// scan adds the wanted records of a part to the page, and returns the number of the last one that it looked at.
func (s *search) scan(load loader, part Range) (seq uint64) {
	if load == nil {
		s.addMissing(part.First, part.Last)
		if s.cost += missingFileCost; s.newestFirst {
			return part.First
		}
		return part.Last
	}
	for i := uint64(0); i <= part.Last-part.First && len(s.page.Records) < s.limit; i++ {
		if seq = part.First + i; s.newestFirst {
			seq = part.Last - i
		}
		s.cost++
		r, has := load(seq)
		if !has {
			s.addMissing(seq, seq)
		}
		if r == nil {
			continue
		}
		if r.ActorName = subject.Value(r.Detail, subject.ActorName); s.matches(r) {
			s.page.Records = append(s.page.Records, *r)
		}
	}
	return seq
}

func (s *search) addMissing(first, last uint64) {
	if n := len(s.page.Missing); n > 0 {
		if gap := &s.page.Missing[n-1]; gap.Last+1 == first || last+1 == gap.First {
			gap.First, gap.Last = min(gap.First, first), max(gap.Last, last)
			return
		}
	}
	s.page.Missing = append(s.page.Missing, api.AuditGap{First: first, Last: last})
}

// newLoader prepares the records of a part of one segment. It returns nil if the node has none of them.
func (a *FileStore) newLoader(state history, part Range, s *search) loader {
	var inState []api.AuditRecord
	oldest := part.Last + 1
	for r := range state.Audit(part.First) {
		if r.Seq > part.Last {
			break
		}
		inState, oldest = append(inState, RecordToWire(r)), min(oldest, r.Seq)
	}
	var lines [][]byte
	if oldest > part.First {
		name := segmentFile((part.First - 1) / segmentSize)
		content, err := a.Node.Files().Read(name)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			a.Node.Logger().Error("audit: old records cannot be read", "file", name, "reason", err)
		}
		lines = slices.Collect(bytes.Lines(content))
	}
	if inState == nil && lines == nil {
		return nil
	}
	return func(seq uint64) (*api.AuditRecord, bool) {
		if seq >= oldest {
			return &inState[seq-oldest], true
		}
		at := int((seq - 1) % segmentSize)
		if at >= len(lines) {
			return nil, false
		}
		// In a damaged file, each line is decoded, so that the page says which records are missing.
		if len(lines) == segmentSize && !s.mayMatch(lines[at]) {
			return nil, true
		}
		var r api.AuditRecord
		if json.Unmarshal(lines[at], &r) != nil || r.Seq != seq {
			return nil, false
		}
		return &r, true
	}
}
