package audit

import (
	"bytes"
	"encoding/json"
	"math"
	"slices"
	"time"
)

// Every change to the replicated state has a numbered audit record. The state evicts old records, so the
// node also stores them in files, one for each segment of segmentSize consecutive records. A sink, which
// is an external destination such as a webhook, is served from these files if it has fallen far behind.

// expireInterval is how often a node checks for expired files.
const expireInterval = time.Hour

// expire deletes the files whose records are all older than a.Retention, evicted from the state, and
// delivered to every sink. It starts with the oldest file and stops at the first one that must be
// retained, so that it creates no gap.
func (a *FileStore) expire(state history, now time.Time) error {
	if a.Node.FencedErr() != nil {
		// A recovery declared this node lost. If the lost nodes continued as a second cluster, these
		// files may be the only record of what it did.
		return nil
	}
	needed := uint64(1)             // the first record that must be retained regardless of its age
	for r := range state.Audit(0) { // only the oldest record in the state matters
		needed = min(r.Seq, a.Sinks.firstUndelivered())
		break
	}
	files := a.Node.Files()
	names, err := files.List(auditDir)
	if err != nil {
		return err
	}
	firstNeededFile, _ := slices.BinarySearch(names, segmentFile(segmentOf(needed)))
	// The age of a damaged file is unknown, so it remains pending and expires with the next readable file.
	var pending []string
	for _, name := range names[:firstNeededFile] {
		content, err := files.Read(name)
		if err != nil {
			return err
		}
		newest, readable := latestRecordTime(content)
		pending = append(pending, name)
		if !readable {
			continue
		}
		if now.Sub(newest) < a.Retention {
			return nil
		}
		for _, name := range pending {
			if err := files.Remove(name); err != nil {
				return err
			}
			a.Node.Logger().Info("audit: deleted expired records", "file", name)
		}
		pending = nil
	}
	return nil
}

// latestRecordTime returns the latest timestamp in a file, or false if no record is readable. It
// inspects every record, because a recovery can set the log time back.
func latestRecordTime(content []byte) (newest time.Time, ok bool) {
	for line := range bytes.Lines(content) {
		var r auditLine
		if json.Unmarshal(line, &r) == nil && r.At.After(newest) {
			newest = r.At
		}
	}
	return newest, !newest.IsZero()
}

// firstUndelivered returns the sequence number of the first change record that any sink is missing,
// or math.MaxUint64 if there are no sinks.
func (s *Sinks) firstUndelivered() uint64 {
	first := uint64(math.MaxUint64)
	if s == nil {
		return first
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	// An outlet is the delivery state of one sink. The sink has all records up to o.Sent, except for the
	// ranges in o.Gaps, each of which starts at g.After+1.
	for _, o := range s.outlets {
		first = min(first, o.Sent+1)
		for _, g := range o.Gaps {
			first = min(first, g.After+1)
		}
	}
	return first
}
