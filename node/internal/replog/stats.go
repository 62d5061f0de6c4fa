package replog

import (
	"os"
	"strconv"
	"strings"

	"github.com/hashicorp/raft"
)

// Stats describes the state of a member's log, for status reports and metrics. The fields are not
// read atomically, so they may be slightly inconsistent with each other.
//
// A node that shares the log of a host program (package hostlog) sets only some of the fields. Its
// State is "detached" while it has no access to the host program's Raft.
type Stats struct {
	State            string   // the Raft role: "follower", "candidate", "leader" or "shutdown"
	Term             uint64   // the current Raft term
	AppliedIndex     uint64   // the last entry that the state machine has applied
	CommitIndex      uint64   // the commit index; can be below AppliedIndex after a snapshot is restored
	LastIndex        uint64   // the last entry in the log or the newest snapshot
	LastTerm         uint64   // the term of the log's last entry or of the newest snapshot, whichever is later
	SnapshotIndex    uint64   // the last entry in the newest snapshot, or 0 if there is none
	SnapshotRestores uint64   // snapshots restored since the log was opened, including one at startup
	StoreBytes       int64    // the size of the log's database file, or 0 if there is none
	Members          []Member // Raft's latest configuration, which need not be committed yet
}

// A Member is a server in Raft's configuration.
type Member struct {
	Peer
	Voter bool
}

// Started implements [Log]. It returns a channel that is closed once the log is available. A [Raft] is
// available as soon as it has been opened, so the channel is already closed.
func (l *Raft) Started() <-chan struct{} { return closedChan }

var closedChan = func() chan struct{} {
	ch := make(chan struct{})
	close(ch)
	return ch
}()

// LastIndexAtOpen returns the last index that the log or its snapshot contained when it was opened.
func (l *Raft) LastIndexAtOpen() uint64 { return l.lastIndexAtOpen }

// Stats returns the current state of the log.
func (l *Raft) Stats() Stats {
	stats := Stats{
		State:            strings.ToLower(l.raft.State().String()),
		Term:             l.raft.CurrentTerm(),
		AppliedIndex:     l.AppliedIndex(),
		CommitIndex:      l.raft.CommitIndex(),
		LastIndex:        l.raft.LastIndex(),
		SnapshotRestores: l.fsm.restoreCount.Load(),
	}

	// Raft exposes the following numbers only as strings. One that cannot be parsed is left as 0.
	raftStats := l.raft.Stats()
	logTerm, _ := strconv.ParseUint(raftStats["last_log_term"], 10, 64)
	snapshotTerm, _ := strconv.ParseUint(raftStats["last_snapshot_term"], 10, 64)
	stats.LastTerm = max(logTerm, snapshotTerm) // the log may have no entries after the snapshot
	stats.SnapshotIndex, _ = strconv.ParseUint(raftStats["last_snapshot_index"], 10, 64)

	if info, err := os.Stat(l.stores.logPath); err == nil {
		stats.StoreBytes = info.Size()
	}

	for _, server := range l.raft.GetConfiguration().Configuration().Servers {
		member := Member{Peer: peerOfServer(server), Voter: server.Suffrage == raft.Voter}
		stats.Members = append(stats.Members, member)
	}
	return stats
}
