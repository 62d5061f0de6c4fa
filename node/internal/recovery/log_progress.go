package recovery

import (
	"errors"
	"fmt"
	"io"
	"io/fs"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// logProgress is what a stopped node knows of the log that a backup will replace. That log may be
// whole, damaged or gone.
type logProgress struct {
	incarnation uint64 // of the cluster, by the mark
	Index       uint64 // the highest entry that this node or a member is known to have had
	term        uint64 // of Raft, 0 where the log cannot be read
	indexSource string // what says so
	readErr     error  // why this node's own log cannot be used, or nil
}

// ReadLogProgress collects everything that shows how far the cluster had come. The mark must be there: if
// the log is gone, only the mark is left. The mark is written in batches, so it may lack what
// was acknowledged in the last second.
func (s *StoppedNode) ReadLogProgress() (logProgress, error) {
	m, err := s.readAppliedIndex()
	if err != nil {
		return logProgress{}, err
	}
	h := logProgress{incarnation: m.Incarnation, Index: m.Index, indexSource: "this node's mark reaches"}
	log, err := s.inspectLog()
	h.readErr = err
	if log.term >= forgedThreshold || log.incarnation >= fsm.MaxIncarnation {
		h.readErr, log = errors.New("its numbers are forged"), logProgress{}
	}
	h.incarnation, h.term = max(h.incarnation, log.incarnation), log.term
	h.raiseIndex(log.Index, "this node's log ends at")
	if list := s.Members.Directory.StartupList.Load(); list != nil {
		h.raiseIndex(list.Index, "this node's list of members is of")
	}
	for id, index := range s.Members.PeerIndexes.All() {
		h.raiseIndex(index, "member "+id+" is known to have had")
	}
	return h, nil
}

// forgedThreshold is a term or index that no log reaches without forgery. A leader that lied may have
// caused it, and it says nothing about what was acknowledged.
const forgedThreshold = 1 << 62

func (h *logProgress) raiseIndex(index uint64, by string) {
	if index > h.Index && index < forgedThreshold {
		h.Index, h.indexSource = index, by
	}
}

// entriesAfter is how many entries a backup lacks, as far as this node knows.
func (h logProgress) entriesAfter(b *fsm.Backup) uint64 {
	if h.Index <= b.Index {
		return 0
	}
	return h.Index - b.Index
}

func (h logProgress) describe() string {
	words := fmt.Sprintf("%s entry %d", h.indexSource, h.Index)
	if h.readErr != nil {
		words += fmt.Sprintf(" (its log cannot be read: %v)", h.readErr)
	}
	return words
}

// checkStatement refuses a plan that would lose more than operators signed for. It also refuses a
// beginning that is not later than this node's log: the old log would win over it.
func (h logProgress) checkStatement(s *fsm.RecoverStatement, b *fsm.Backup) error {
	switch beyond := h.entriesAfter(b); {
	case beyond > s.Restore.Loses:
		return fmt.Errorf("%s entry %d, so %s would be lost here, and operators signed for %d: make a new plan with --known %d",
			h.indexSource, h.Index, words.Count(beyond, "entry", "entries"), s.Restore.Loses, h.Index)
	case h.Index >= s.Index || h.term >= s.Term || h.incarnation >= s.Incarnation:
		return fmt.Errorf("this node has been at entry %d, term %d, incarnation %d, and the plan begins at entry %d, term %d, incarnation %d: "+
			"make the plan at this node",
			h.Index, h.term, h.incarnation, s.Index, s.Term, s.Incarnation)
	}
	return nil
}

// readAppliedIndex reads the mark, which stays when a log is lost.
func (s *StoppedNode) readAppliedIndex() (replog.Position, error) {
	m, err := s.offlineLog().ReadAppliedIndex()
	if errors.Is(err, fs.ErrNotExist) {
		return replog.Position{}, errors.New("the file \"mark\" is missing, so this node cannot tell what a backup would lose: " +
			"restore at other members, name this one as lost there, and join it again with an empty data folder")
	}
	if err != nil {
		return replog.Position{}, err
	}
	if m.Index >= forgedThreshold || m.Incarnation >= fsm.MaxIncarnation {
		s.Node.Logger().Warn("the mark is forged and is ignored", "index", m.Index, "incarnation", m.Incarnation)
		return replog.Position{}, nil
	}
	return m, nil
}

// inspectLog returns the last index that this node's stores hold, Raft's term, and the incarnation
// of the newest snapshot, as far as they can be read.
func (s *StoppedNode) inspectLog() (h logProgress, err error) {
	end, err := s.offlineLog().Inspect(func(snapshot io.Reader) error {
		header, err := fsm.ReadSnapshotHeader(snapshot)
		h.incarnation = header.Incarnation
		return err
	})
	h.Index, h.term = end.Index, end.Term
	return h, err
}
