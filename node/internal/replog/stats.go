package replog

import (
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/raft"
)

// Stats is what the log says about itself, for status and metrics.
type Stats struct {
	State            string // follower, candidate, leader, shutdown
	Term             uint64
	Leader           Peer
	AppliedIndex     uint64
	CommitIndex      uint64
	LastIndex        uint64
	LastTerm         uint64 // of the entry at LastIndex, in the log or the newest snapshot
	SnapshotIndex    uint64
	PendingBatches   int    // batches committed and waiting to be applied
	SnapshotRestores uint64 // snapshots taken from a leader since the start
	StoreBytes       int64  // size of the log's file
	Members          []Member
}

// Member is a member in the log's own configuration.
type Member struct {
	Peer
	Voter bool
	// LastContact is when the member last answered this node; zero if this node does not lead, and
	// for this node itself.
	LastContact time.Time
}

// Started implements Log.
func (l *Raft) Started() <-chan struct{} { return closedChan }

var closedChan = func() chan struct{} {
	begun := make(chan struct{})
	close(begun)
	return begun
}()

// LastIndexAtOpen implements Log.
func (l *Raft) LastIndexAtOpen() uint64 { return l.lastIndexAtOpen }

// Stats implements Log.
func (l *Raft) Stats() Stats {
	leader, _ := l.Leader()
	stats := Stats{
		State:            strings.ToLower(l.raft.State().String()),
		Term:             l.raft.CurrentTerm(),
		Leader:           leader,
		AppliedIndex:     l.AppliedIndex(),
		CommitIndex:      l.raft.CommitIndex(),
		LastIndex:        l.raft.LastIndex(),
		SnapshotRestores: l.machine.restoreCount.Load(),
	}
	raw := l.raft.Stats()
	inLog, _ := strconv.ParseUint(raw["last_log_term"], 10, 64)
	inSnapshot, _ := strconv.ParseUint(raw["last_snapshot_term"], 10, 64)
	stats.LastTerm = max(inLog, inSnapshot) // the log alone says 0 if all its entries are in the snapshot
	stats.SnapshotIndex, _ = strconv.ParseUint(raw["last_snapshot_index"], 10, 64)
	stats.PendingBatches, _ = strconv.Atoi(raw["fsm_pending"])
	if info, err := os.Stat(l.stores.logPath); err == nil {
		stats.StoreBytes = info.Size()
	}
	leads := l.raft.State() == raft.Leader
	for _, server := range l.raft.GetConfiguration().Configuration().Servers {
		member := Member{Peer: Peer{ID: string(server.ID), Addr: string(server.Address)}, Voter: server.Suffrage == raft.Voter}
		if leads {
			member.LastContact = l.tracker.lastContact(server.ID)
		}
		stats.Members = append(stats.Members, member)
	}
	return stats
}
