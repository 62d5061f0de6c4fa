package replog

import (
	"errors"
	"fmt"

	"github.com/hashicorp/raft"
)

// ReplayUnapplied applies to machine the entries of the running log that it does not include yet, whether or not they
// are committed. stats must come from [Raft.Stats], and machine must be a fork of the log's own that was created
// afterwards, so that it includes the snapshot in stats. The replay ends at stats.LastIndex.
func (l *Raft) ReplayUnapplied(machine Machine, stats Stats) error {
	start := LogEnd{Index: max(machine.AppliedIndex(), stats.SnapshotIndex)}
	end, err := replayEntries(l.stores.log, start, stats.LastIndex, machine, func(raft.Configuration) {})
	if err == nil && end != start && end.Term != stats.LastTerm {
		return errors.New("node: replay: a new leader has replaced the end of the log: try again")
	}
	return err
}

// replayEntries applies the entries after start to machine, up to lastIndex, and calls onConfiguration with each Raft
// configuration among them. It returns the last entry that it has replayed, or start if there is none.
func replayEntries(
	log raft.LogStore, start LogEnd, lastIndex uint64, machine Machine, onConfiguration func(raft.Configuration),
) (LogEnd, error) {
	end := start
	for index := start.Index + 1; index <= lastIndex; index++ {
		var entry raft.Log
		if err := log.GetLog(index, &entry); err != nil {
			return end, fmt.Errorf("node: replay: entry %d: %w", index, err)
		}
		switch entry.Type {
		case raft.LogCommand:
			if _, err := machine.Apply(index, entry.Data); err != nil {
				return end, fmt.Errorf("node: replay: entry %d: %w", index, err)
			}
		case raft.LogConfiguration:
			onConfiguration(raft.DecodeConfiguration(entry.Data))
		}
		end = LogEnd{Term: entry.Term, Index: index}
	}
	return end, nil
}
