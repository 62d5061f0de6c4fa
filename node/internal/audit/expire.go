package audit

import (
	"bytes"
	"encoding/json"
	"math"
	"slices"
	"time"
)

// expireInterval is how often a node looks for files whose time is over.
const expireInterval = time.Hour

// expire deletes the files whose records are all older than Keep, are forgotten by the state, and have reached
// every sink. It goes from the oldest file to the first that stays, so that what is left has no gap.
func (a *FileStore) expire(state history, now time.Time) error {
	if a.Node.FencedErr() != nil {
		return nil // the files may be the only record of what the second cluster did
	}
	needed := uint64(1)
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
		if old = append(old, name); !ok { // it is damaged, and goes with the next file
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

// latestRecordTime returns the latest time of the records in a file. That need not be the last one's: a recovery can set
// the log's time back.
func latestRecordTime(content []byte) (newest time.Time, ok bool) {
	for line := range bytes.Lines(content) {
		var r auditLine
		if json.Unmarshal(line, &r) == nil && r.At.After(newest) {
			newest = r.At
		}
	}
	return newest, !newest.IsZero()
}

// firstUndelivered returns the number of the first record of a change that one of the sinks lacks.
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
