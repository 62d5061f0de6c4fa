package audit

import (
	"bytes"
	"encoding/json"
	"math"
	"slices"
	"time"
)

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
	needed := uint64(1) // the first record that must be retained regardless of its age
	for r := range state.Audit(0) {
		needed = min(r.Seq, a.Sinks.firstUndelivered())
		break
	}
	files := a.Node.Files()
	names, err := files.List(auditDir)
	if err != nil {
		return err
	}
	end, _ := slices.BinarySearch(names, segmentFile((needed-1)/segmentSize))
	var old []string
	for _, name := range names[:end] {
		content, err := files.Read(name)
		if err != nil {
			return err
		}
		newest, ok := latestRecordTime(content)
		old = append(old, name)
		if !ok { // a damaged file expires together with the next readable one
			continue
		}
		if now.Sub(newest) < a.Retention {
			return nil
		}
		for _, name := range old {
			if err := files.Remove(name); err != nil {
				return err
			}
			a.Node.Logger().Info("audit: old records are deleted", "file", name)
		}
		old = nil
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
	for _, o := range s.outlets {
		first = min(first, o.Sent+1)
		for _, g := range o.Gaps {
			first = min(first, g.After+1)
		}
	}
	return first
}
