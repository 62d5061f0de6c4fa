package audit

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/bits"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// This file persists which audit records each sink (external destination) has received, so that delivery
// resumes in the node's next run, that is, after a restart. An outlet holds a sink's progress in memory.
//
//   - Change records form a numbered hash chain in the replicated state, which evicts the oldest ones.
//     A restore discards the end of that chain, and the sequence numbers are then reused.
//   - Use records describe operations on this node. They exist only in the backlog, an in-memory queue
//     that is saved when the node stops. An outlet's nextUsePos is its position in that queue, counted
//     from the first record that the queue held in this run.

const (
	// progressFileName is the name of the file that contains a progressFile.
	progressFileName = "audit-sinks"
	// unsentFileName is the name of the file with the use records that were undelivered when the node stopped.
	unsentFileName = "audit-unsent"
	// saveInterval is how often progress is saved. After a crash, later change records are sent again.
	saveInterval = 5 * time.Second
)

// A progressFile is the delivery state that a node persists from one run to the next.
type progressFile struct {
	Run   uint64              `cbor:"1,keyasint"` // the ID of the run that wrote the file
	Head  dkek.Hash           `cbor:"2,keyasint"` // the hash of the last use record; zero until a clean stop
	Sinks map[string]progress `cbor:"3,keyasint"` // keyed by sink ID
}

// progress describes the change records that a sink has received: all up to Sent, except those in Gaps.
type progress struct {
	Incarnation uint64 `cbor:"1,keyasint"` // the incarnation to which the sequence numbers refer
	Sent        uint64 `cbor:"2,keyasint"` // a sequence number
	// Checkpoints is a sample of the records up to Sent, in ascending order and denser towards the end.
	// After a restore, it shows how much of the sink's chain is also part of the restored chain.
	Checkpoints []checkpoint `cbor:"3,keyasint,omitempty"`
	Gaps        []gap        `cbor:"4,keyasint,omitempty"`
	// Unsent is the number of lines at the end of the file unsentFileName that the sink has not received.
	// It is set only in a progressFile.
	Unsent uint64 `cbor:"5,keyasint,omitempty"`
}

// A checkpoint identifies a change record by its sequence number and hash.
type checkpoint struct {
	Seq  uint64    `cbor:"1,keyasint"`
	Hash dkek.Hash `cbor:"2,keyasint"`
}

// A gap is a range of change records, After+1 to Last, that were evicted before a sink received them.
type gap struct {
	After uint64    `cbor:"1,keyasint"`
	Last  uint64    `cbor:"2,keyasint"`
	Hash  dkek.Hash `cbor:"3,keyasint"` // the hash of record Last, or zero if its successor is lost
}

// advanceTo advances Sent to newest, and adds newest as a checkpoint.
//
// To keep the number of checkpoints logarithmic, it groups them by their distance from newest (1, 2 to 3,
// 4 to 7 and so on), and retains only the oldest of each group.
func (p *progress) advanceTo(newest checkpoint) {
	p.Sent = newest.Seq
	sameGroup := func(a, b checkpoint) bool {
		return bits.Len64(newest.Seq-a.Seq) == bits.Len64(newest.Seq-b.Seq)
	}
	p.Checkpoints = slices.CompactFunc(p.Checkpoints, sameGroup)
	p.Checkpoints = append(p.Checkpoints, newest)
}

// align adjusts p so that either state contains the record after Sent, or Sent is the last record. It
// rewinds p after a recovery or restore, and adds a gap if undelivered records have been evicted.
//
// stateUsable is false if state has no cluster or is older than p, as happens while the log is replayed.
func (p *progress) align(state history) (stateUsable, progressChanged bool) {
	cluster, ok := state.Cluster()
	newestSeq, _ := state.AuditHead()
	if !ok || cluster.Incarnation < p.Incarnation {
		return false, false
	}
	if cluster.Incarnation == p.Incarnation && newestSeq < p.Sent {
		return false, false
	}
	if cluster.Incarnation > p.Incarnation {
		p.rewind(state)
		p.Incarnation = cluster.Incarnation
		progressChanged = true
	}
	// Examine only the first record that the state has after Sent. Any records in between were evicted.
	for r := range state.Audit(p.Sent + 1) {
		if r.Seq > p.Sent+1 {
			p.Gaps = append(p.Gaps, gap{After: p.Sent, Last: r.Seq - 1, Hash: r.Previous})
			p.advanceTo(checkpoint{r.Seq - 1, r.Previous})
			progressChanged = true
		}
		break
	}
	return true, progressChanged
}

// rewind resets p to the last record that the sink is known to have in common with state, which belongs
// to a new incarnation.
func (p *progress) rewind(state history) {
	for len(p.Checkpoints) > 0 && !containsCheckpoint(state, p.Checkpoints[len(p.Checkpoints)-1]) {
		p.Checkpoints = p.Checkpoints[:len(p.Checkpoints)-1]
	}
	p.Sent = 0
	if len(p.Checkpoints) > 0 {
		p.Sent = p.Checkpoints[len(p.Checkpoints)-1].Seq
	}
	// A gap that extends beyond the common record may refer to the discarded chain. Remove such gaps, and
	// resume delivery no later than the start of the first.
	if firstStale := slices.IndexFunc(p.Gaps, func(g gap) bool { return g.Last > p.Sent }); firstStale >= 0 {
		p.Sent = min(p.Sent, p.Gaps[firstStale].After)
		p.Gaps = p.Gaps[:firstStale]
		p.Checkpoints = slices.DeleteFunc(p.Checkpoints, func(c checkpoint) bool { return c.Seq > p.Sent })
	}
}

// containsCheckpoint reports whether state contains the record c, or starts with its direct successor.
func containsCheckpoint(state history, c checkpoint) bool {
	for r := range state.Audit(c.Seq) { // only the first record is examined
		isSame := r.Seq == c.Seq && r.Hash == c.Hash
		isSuccessor := r.Seq == c.Seq+1 && r.Previous == c.Hash
		return isSame || isSuccessor
	}
	return false
}

// loadProgress restores the sinks' progress and the backlog of use records, and returns the previous run's
// progress file. If that file is missing or unreadable, every sink receives all change records again.
func (s *Sinks) loadProgress() progressFile {
	previous, err := s.readProgress()
	if err != nil {
		s.node.Logger().Warn("audit: cannot read the sinks' delivery state; "+
			"all records of changes will be sent again, so expect duplicates in the sinks",
			"reason", err)
	}
	s.inheritUnsent(&previous)
	var maxUnsent uint64
	for _, o := range s.outlets {
		maxUnsent = max(maxUnsent, previous.Sinks[o.ID].Unsent)
	}
	var unsent []byte
	if maxUnsent > 0 {
		if unsent, err = s.node.Files().Read(unsentFileName); err != nil {
			s.node.Logger().Error("audit: undelivered records of key operations from before the restart are lost, "+
				"because their file cannot be read; the sinks will have a gap; check the data directory's disk",
				"reason", err)
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.uses.backlog = bytes.FieldsFunc(unsent, func(r rune) bool { return r == '\n' })
	s.uses.carriedOver = s.uses.end() // the number of records loaded
	for _, o := range s.outlets {
		o.progress = previous.Sinks[o.ID]
		// The sink still needs the last o.Unsent records. If fewer were loaded, the rest are lost.
		available := min(o.Unsent, s.uses.carriedOver)
		o.nextUsePos = s.uses.carriedOver - available
		o.lost = o.Unsent - available
		o.Unsent = 0
	}
	s.dropDelivered()
	return previous
}

// inheritUnsent assigns the undelivered use records of removed sinks to each newly configured sink,
// because the new sink may be the same destination with a corrected address.
func (s *Sinks) inheritUnsent(previous *progressFile) {
	var orphans uint64 // the number of records that a removed sink had not received
	for id, p := range previous.Sinks {
		if !slices.ContainsFunc(s.outlets, func(o *outlet) bool { return o.ID == id }) {
			orphans = max(orphans, p.Unsent)
		}
	}
	if orphans == 0 {
		return
	}
	inherited := false
	for _, o := range s.outlets {
		if _, known := previous.Sinks[o.ID]; !known {
			previous.Sinks[o.ID] = progress{Unsent: orphans}
			inherited = true
		}
	}
	if !inherited {
		s.node.Logger().Warn("audit: a sink was removed before it had received all records of key operations; "+
			"the remaining records will not be sent to it",
			"records", orphans)
	}
}

// readProgress reads and validates the progress file. It returns the zero value if there is no file.
func (s *Sinks) readProgress() (progressFile, error) {
	var file progressFile
	content, err := s.node.Files().Read(progressFileName)
	if errors.Is(err, fs.ErrNotExist) {
		return file, nil
	}
	if err != nil {
		return progressFile{}, fmt.Errorf("%s: %w", progressFileName, err)
	}
	// An invalid gap in the part that was decoded takes precedence over a decoding error.
	err = local.WireDecoder.Unmarshal(content, &file)
	for _, p := range file.Sinks {
		if slices.ContainsFunc(p.Gaps, func(g gap) bool { return g.After >= g.Last || g.Last > p.Sent }) {
			err = errors.New("corrupt file: invalid range of undelivered records")
		}
	}
	if err != nil {
		return progressFile{}, fmt.Errorf("%s: %w", progressFileName, err)
	}
	return file, nil
}

func (s *Sinks) saveLoop(ctx context.Context) {
	for wait.Sleep(ctx, saveInterval) {
		s.mu.Lock()
		dirty := s.progressDirty
		s.mu.Unlock()
		if dirty {
			_ = s.saveProgress() // retried at the next interval; at worst, records are delivered twice
		}
	}
}

// saveProgress writes the progress file. After a failure s.progressDirty is set, so that saveLoop retries.
func (s *Sinks) saveProgress() (err error) {
	defer func() {
		if err != nil {
			s.mu.Lock()
			s.progressDirty = true
			s.mu.Unlock()
		}
	}()
	s.mu.Lock()
	file := progressFile{Run: s.uses.run, Sinks: map[string]progress{}}
	// savedEnd is the position after the last record in the file unsentFileName. During a run, that file has
	// only the records carried over from the previous run. Afterwards, saveUnsent writes the whole backlog.
	savedEnd := s.uses.carriedOver
	if s.uses.ended {
		file.Head = s.uses.head
		savedEnd = s.uses.end()
	}
	for _, o := range s.outlets {
		p := o.progress
		p.Unsent = savedEnd - min(savedEnd, o.nextUsePos)
		file.Sinks[o.ID] = p
	}
	content, err := local.WireEncoder.Marshal(file)
	s.progressDirty = false
	s.mu.Unlock()
	if err != nil {
		return err
	}
	return s.node.Files().Write(progressFileName, content)
}

// saveUnsent persists the backlog at the end of a run. It removes the old file first, so that a failed
// write does not leave stale records behind.
func (s *Sinks) saveUnsent() error {
	s.mu.Lock()
	content := bytes.Join(s.uses.backlog, []byte{'\n'})
	s.mu.Unlock()
	if err := s.node.Files().Remove(unsentFileName); err != nil || len(content) == 0 {
		return err
	}
	return s.node.Files().Write(unsentFileName, append(content, '\n'))
}
