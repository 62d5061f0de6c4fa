package recovery

import (
	"errors"
	"fmt"
	"io"
	"io/fs"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// A logProgress describes how far the cluster's log had advanced, as far as a stopped node can tell.
//
// Restoring a backup discards the log entries that came after it. The operators sign how many entries
// that is, and the new log must begin beyond all of them. The node's own log may be damaged or missing
// by then, so the evidence is gathered from several files (see [StoppedNode.ReadLogProgress]).
//
// A malicious leader can make its followers store absurdly high numbers. An index or term from
// [forgedThreshold] upwards, or an incarnation from [fsm.MaxIncarnation] upwards, counts as forged and is ignored.
type logProgress struct {
	incarnation uint64 // highest incarnation that this node is known to have reached
	Index       uint64 // highest log index that this node or another member is known to have reached
	term        uint64 // this node's Raft term, or 0 if it is unreadable or readErr reports a forgery
	indexSource string // evidence for Index, as the start of a sentence: "this node's log ends at"
	readErr     error  // set if this node's own log is unreadable, or has a forged term or incarnation
}

// ReadLogProgress determines how far the cluster's log had advanced. It consults the applied index file,
// the log itself, the stored member list and the indexes that other members are known to have reached.
//
// The applied index file records the last entry that this node has applied. It may be the only evidence
// left, so it is an error if that file is missing or unreadable. An unreadable log is not an error. The file
// is written once a second, so without the log the result may omit the last second's entries.
func (s *StoppedNode) ReadLogProgress() (logProgress, error) {
	applied, err := s.readAppliedIndex()
	if err != nil {
		return logProgress{}, err
	}
	progress := logProgress{
		incarnation: applied.Incarnation,
		Index:       applied.Index,
		indexSource: "this node has applied",
	}

	ownLog, readErr := s.inspectLog() // even after an error, ownLog has the values that could be read
	progress.readErr = readErr
	if ownLog.term >= forgedThreshold || ownLog.incarnation >= fsm.MaxIncarnation {
		progress.readErr = errors.New("the log is corrupt or forged: its term or incarnation is impossibly high")
		ownLog = logProgress{}
	}
	progress.incarnation = max(progress.incarnation, ownLog.incarnation)
	progress.term = ownLog.term
	progress.raiseIndex(ownLog.Index, "this node's log ends at")
	progress.raiseToMemberRecords(s.Members)
	return progress, nil
}

// raiseToMemberRecords raises p.Index to that of the stored member list, and to the indexes of the other members.
// Both are stored outside the log. The list has the log index of the state from which it was written.
func (p *logProgress) raiseToMemberRecords(manager *members.Manager) {
	if memberList := manager.Directory.StartupList.Load(); memberList != nil {
		p.raiseIndex(memberList.Index, "this node's member list was saved at")
	}
	for id, index := range manager.PeerIndexes.All() {
		p.raiseIndex(index, "member "+id+" is known to have had")
	}
}

// forgedThreshold is the lowest Raft term or log index that is regarded as forged. No log grows that far
// in normal operation, but a malicious leader can make its followers store such a value. The value then
// reveals nothing about the entries that were committed, and is ignored.
const forgedThreshold = 1 << 62

// raiseIndex sets p.Index to index and p.indexSource to source, if index is higher and is not forged.
func (p *logProgress) raiseIndex(index uint64, source string) {
	if index > p.Index && index < forgedThreshold {
		p.Index, p.indexSource = index, source
	}
}

// entriesAfter returns the number of known log entries that came after backup. The count includes any
// indexes that a recovery or restore has skipped in the meantime.
func (p logProgress) entriesAfter(backup *fsm.Backup) uint64 {
	if p.Index <= backup.Index {
		return 0
	}
	return p.Index - backup.Index
}

// describe returns a phrase for messages, such as "this node's log ends at entry 42".
func (p logProgress) describe() string {
	text := fmt.Sprintf("%s entry %d", p.indexSource, p.Index)
	if p.readErr != nil {
		text += fmt.Sprintf(" (its log cannot be read: %v)", p.readErr)
	}
	return text
}

// checkStatement checks statement, the signed part of a restore plan, against p. It returns an error if restoring
// backup would discard more entries than the operators have accepted. It also returns an error if the new log
// would not begin beyond the old one, because a member's old log could then prevail in a Raft election.
func (p logProgress) checkStatement(statement *fsm.RecoverStatement, backup *fsm.Backup) error {
	discarded := p.entriesAfter(backup)
	switch {
	case discarded > statement.Restore.Loses: // Loses is the number that the operators signed for
		return fmt.Errorf("%s entry %d, so %s would be lost, but the operators approved a loss of only %d: "+
			"create a new plan with --known %d",
			p.indexSource, p.Index, words.Count(discarded, "entry", "entries"), statement.Restore.Loses, p.Index)
	case p.Index >= statement.Index || p.term >= statement.Term || p.incarnation >= statement.Incarnation:
		return fmt.Errorf("this node's Raft log (entry %d, term %d, incarnation %d) is too far ahead for the plan, "+
			"which begins at entry %d, term %d, incarnation %d: create the plan on this node",
			p.Index, p.term, p.incarnation, statement.Index, statement.Term, statement.Incarnation)
	}
	return nil
}

// readAppliedIndex returns the furthest position that this node has applied, according to its
// [replog.AppliedIndexFile]. That file is stored outside the log's directory, and so survives the loss of
// the log. A forged position is logged, and the zero Position is returned in its place.
func (s *StoppedNode) readAppliedIndex() (replog.Position, error) {
	applied, err := s.offlineLog().ReadAppliedIndex()
	if errors.Is(err, fs.ErrNotExist) {
		return replog.Position{}, errors.New(
			"the file \"mark\" is missing from the data directory (it records the last applied log entry), " +
				"so this node cannot tell which changes a restore would lose: " +
				"restore on the other members, and specify this node with --lost. " +
				"Then join it again with an empty data directory" + hints.KeepDataDir)
	}
	if err != nil {
		return replog.Position{}, err
	}
	if applied.Index >= forgedThreshold || applied.Incarnation >= fsm.MaxIncarnation {
		s.Node.Logger().Warn("ignoring the mark file (last applied log entry): its values are impossibly high, "+
			"so they must be forged; a restore may lose more entries than this node reports. "+
			"Compare with a plan from another member before you sign",
			"index", applied.Index, "incarnation", applied.Incarnation)
		return replog.Position{}, nil
	}
	return applied, nil
}

// inspectLog returns the last index and the highest term in this node's Raft stores, and the incarnation
// of the newest snapshot. If it fails, progress holds the values that it had read up to that point.
func (s *StoppedNode) inspectLog() (progress logProgress, err error) {
	end, err := s.offlineLog().Inspect(func(snapshot io.Reader) error {
		header, err := fsm.ReadSnapshotHeader(snapshot)
		progress.incarnation = header.Incarnation
		return err
	})
	progress.Index, progress.term = end.Index, end.Term
	return progress, err
}
