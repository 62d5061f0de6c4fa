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

const (
	// progressName is the file with a progressFile.
	progressName = "audit-sinks"
	// unsentName is the file with the lines of uses that a sink lacked when the node stopped.
	unsentName = "audit-unsent"
	// saveInterval is how often the progress is written. After a crash, what came later is sent again.
	saveInterval = 5 * time.Second
)

// progressFile is what a node keeps about its sinks from one run to the next.
type progressFile struct {
	Run   uint64              `cbor:"1,keyasint"`
	Head  dkek.Hash           `cbor:"2,keyasint"` // of the run's uses; zero until it has ended in order
	Sinks map[string]progress `cbor:"3,keyasint"` // by ID
}

// progress says which records of changes a sink has: all up to Sent, except those in Gaps.
type progress struct {
	Incarnation uint64 `cbor:"1,keyasint"`
	Sent        uint64 `cbor:"2,keyasint"`
	// Checkpoints are some of the records that were sent, ascending, and denser towards the end. After a
	// restore they show up to where the sink has the chain that goes on.
	Checkpoints []checkpoint `cbor:"3,keyasint,omitempty"`
	Gaps        []gap        `cbor:"4,keyasint,omitempty"`
	// Unsent is how many lines at the end of the file unsentName the sink lacks. It is set in the file only.
	Unsent uint64 `cbor:"5,keyasint,omitempty"`
}

// checkpoint is a record of a change.
type checkpoint struct {
	Seq  uint64    `cbor:"1,keyasint"`
	Hash dkek.Hash `cbor:"2,keyasint"`
}

// gap is records that the state forgot before a sink had them.
type gap struct {
	After uint64    `cbor:"1,keyasint"`
	Last  uint64    `cbor:"2,keyasint"`
	Hash  dkek.Hash `cbor:"3,keyasint"` // of record Last; zero if the record after it is lost
}

// advanceTo notes that the sink has a further record. Of the checkpoints whose distance from it has the same
// number of bits, only the oldest stays.
func (p *progress) advanceTo(m checkpoint) {
	p.Sent = m.Seq
	p.Checkpoints = append(slices.CompactFunc(p.Checkpoints, func(a, b checkpoint) bool { return bits.Len64(m.Seq-a.Seq) == bits.Len64(m.Seq-b.Seq) }), m)
}

// align makes the progress fit a state, so that the state has the record after Sent, or Sent is its
// head. current is false if the state is older than what the sink has, as while the log is read again.
func (p *progress) align(state history) (current, altered bool) {
	cluster, ok := state.Cluster()
	head, _ := state.AuditHead()
	if !ok || cluster.Incarnation < p.Incarnation || cluster.Incarnation == p.Incarnation && head < p.Sent {
		return false, false
	}
	if cluster.Incarnation > p.Incarnation {
		p.rewind(state)
		p.Incarnation, altered = cluster.Incarnation, true
	}
	for r := range state.Audit(p.Sent + 1) {
		if r.Seq > p.Sent+1 {
			p.Gaps = append(p.Gaps, gap{After: p.Sent, Last: r.Seq - 1, Hash: r.Previous})
			p.advanceTo(checkpoint{r.Seq - 1, r.Previous})
			altered = true
		}
		break
	}
	return true, altered
}

// rewind goes back to the last record that the sink is known to have in common with a new incarnation.
func (p *progress) rewind(state history) {
	for len(p.Checkpoints) > 0 && !containsCheckpoint(state, p.Checkpoints[len(p.Checkpoints)-1]) {
		p.Checkpoints = p.Checkpoints[:len(p.Checkpoints)-1]
	}
	if p.Sent = 0; len(p.Checkpoints) > 0 {
		p.Sent = p.Checkpoints[len(p.Checkpoints)-1].Seq
	}
	if undone := slices.IndexFunc(p.Gaps, func(g gap) bool { return g.Last > p.Sent }); undone >= 0 {
		p.Sent, p.Gaps = min(p.Sent, p.Gaps[undone].After), p.Gaps[:undone]
		p.Checkpoints = slices.DeleteFunc(p.Checkpoints, func(m checkpoint) bool { return m.Seq > p.Sent })
	}
}

func containsCheckpoint(state history, m checkpoint) bool {
	for r := range state.Audit(m.Seq) {
		return r.Seq == m.Seq && r.Hash == m.Hash || r.Seq == m.Seq+1 && r.Previous == m.Hash
	}
	return false
}

// load reads how far the sinks have come. Without the file, each gets all changes again.
func (s *Sinks) load() progressFile {
	previous, err := s.readProgress()
	if err != nil {
		s.node.Logger().Warn("audit: it is not known how far the sinks have come, so they get all changes again", "reason", err)
	}
	s.inheritUnsent(&previous)
	var maxUnsent uint64
	for _, o := range s.outlets {
		maxUnsent = max(maxUnsent, previous.Sinks[o.ID].Unsent)
	}
	var unsent []byte
	if maxUnsent > 0 {
		if unsent, err = s.node.Files().Read(unsentName); err != nil {
			s.node.Logger().Error("audit: records of uses from before the start are lost", "reason", err)
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.uses.backlog = bytes.FieldsFunc(unsent, func(r rune) bool { return r == '\n' })
	s.uses.carriedOver = s.uses.end()
	for _, o := range s.outlets {
		o.progress = previous.Sinks[o.ID]
		available := min(o.Unsent, s.uses.carriedOver)
		o.usesSent, o.lost, o.Unsent = s.uses.carriedOver-available, o.Unsent-available, 0
	}
	s.dropDelivered()
	return previous
}

// inheritUnsent gives each new sink the records of uses that a sink lacked which is gone: its address
// may have been corrected.
func (s *Sinks) inheritUnsent(previous *progressFile) {
	var orphans uint64
	for id, p := range previous.Sinks {
		if !slices.ContainsFunc(s.outlets, func(o *outlet) bool { return o.ID == id }) {
			orphans = max(orphans, p.Unsent)
		}
	}
	inherited := orphans == 0
	for _, o := range s.outlets {
		if _, known := previous.Sinks[o.ID]; !known && orphans > 0 {
			previous.Sinks[o.ID], inherited = progress{Unsent: orphans}, true
		}
	}
	if !inherited {
		s.node.Logger().Warn("audit: a sink was removed before it had all records of uses", "records", orphans)
	}
}

func (s *Sinks) readProgress() (progressFile, error) {
	var file progressFile
	content, err := s.node.Files().Read(progressName)
	if errors.Is(err, fs.ErrNotExist) {
		return file, nil
	}
	if err == nil {
		err = local.WireDecoder.Unmarshal(content, &file)
	}
	for _, p := range file.Sinks {
		if slices.ContainsFunc(p.Gaps, func(g gap) bool { return g.After >= g.Last || g.Last > p.Sent }) {
			err = errors.New("a gap is impossible")
		}
	}
	if err != nil {
		return progressFile{}, fmt.Errorf("%s: %w", progressName, err)
	}
	return file, nil
}

func (s *Sinks) saveLoop(ctx context.Context) {
	for wait.Sleep(ctx, saveInterval) {
		s.mu.Lock()
		dirty := s.dirty
		s.mu.Unlock()
		if dirty {
			_ = s.save() // it is tried again, and the worst outcome is duplicates
		}
	}
}

func (s *Sinks) save() error {
	s.mu.Lock()
	file, inFile := progressFile{Run: s.uses.run, Sinks: map[string]progress{}}, s.uses.carriedOver
	if s.uses.ended {
		file.Head, inFile = s.uses.head, s.uses.end()
	}
	for _, o := range s.outlets {
		p := o.progress
		p.Unsent = inFile - min(inFile, o.usesSent)
		file.Sinks[o.ID] = p
	}
	content, err := local.WireEncoder.Marshal(file)
	s.dirty = false
	s.mu.Unlock()
	if err == nil {
		err = s.node.Files().Write(progressName, content)
	}
	if err != nil {
		s.mu.Lock()
		s.dirty = true
		s.mu.Unlock()
	}
	return err
}

// saveUnsent writes the backlog of a run that has ended. If it cannot, it leaves no older one.
func (s *Sinks) saveUnsent() error {
	s.mu.Lock()
	content := bytes.Join(s.uses.backlog, []byte{'\n'})
	s.mu.Unlock()
	if err := s.node.Files().Remove(unsentName); err != nil || len(content) == 0 {
		return err
	}
	return s.node.Files().Write(unsentName, append(content, '\n'))
}
