package recovery

import (
	"errors"
	"fmt"
	"io"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
)

// This file reconstructs the replicated state of a stopped node from its Raft snapshot and log,
// without starting Raft and without modifying the stores.

// A replayResult is the outcome of applying a stopped node's snapshot and all of its log entries.
//
// A stopped node cannot tell which of its last entries were committed. All of them are applied, so
// that none is lost whose success was acknowledged to a client. The state may therefore also include
// entries that were never committed.
type replayResult struct {
	state       *state.State
	end         replog.LogEnd   // term and index of the last entry
	highestTerm uint64          // Raft's current term, which may be later than end.Term
	raftVoters  map[string]bool // voters in Raft's latest configuration, by hexadecimal node ID
}

// errLogGone indicates that the node's Raft stores are missing or empty.
var errLogGone = errors.New(
	"this node's Raft log is missing: recover on another node. " +
		"If no node has a log, restore a backup with nodectl cluster restore")

// offlineLog returns a handle for this node's Raft stores. It does not open them.
func (s *StoppedNode) offlineLog() *replog.OfflineLog {
	return newOfflineLog(s.Node, s.LogDir, s.MemoryStores)
}

// newOfflineLog returns a handle for the Raft stores of n, which are in dir or, if that is empty, in memory.
func newOfflineLog(n *local.Node, dir string, memory *replog.MemoryStores) *replog.OfflineLog {
	return &replog.OfflineLog{
		ID:        n.ID().String(),
		ClusterID: n.Identity().Cluster.String(),
		Dir:       dir,
		Memory:    memory,
		Logger:    n.Logger(),
	}
}

// replayLog applies the node's snapshot and log to a new state. It fails if the node was removed or
// has no state of the cluster yet, and if its stores are missing, damaged or another node's.
//
// To save memory, the result may be a partial state. Of the cluster's keys, it then loads only those that the
// log entries or a recovery could access. Its digest is still that of the complete state. A snapshot of it is
// complete too, because the other keys are copied from the old snapshot (see [fsm.Machine.RestoreFor]).
func (s *StoppedNode) replayLog() (*replayResult, error) {
	if err := s.Node.CheckNotRemoved(); err != nil {
		return nil, err
	}
	r := &replayResult{state: state.New(s.Node.Identity().Cluster), raftVoters: map[string]bool{}}
	err := s.replayInto(r)
	if errors.Is(err, replog.ErrLogMissing) {
		err = fmt.Errorf("node: replay: %w", errLogGone)
	}
	if err != nil {
		return nil, err
	}

	if _, ok := r.state.State().Cluster(); !ok {
		return nil, errors.New("node: replay: this node has not received the cluster's state yet: " +
			"recover on another node")
	}
	return r, nil
}

// replayInto replays the log in two passes, and stores the outcome in r. The data directory is locked, so the
// log cannot change between the passes.
//
// In each pass, [replog.OfflineLog.Replay] drives a [replog.Machine]: it calls Restore with the newest snapshot,
// and Apply with each later command. It calls r.setRaftVoters with each Raft configuration, the latest one last.
func (s *StoppedNode) replayInto(r *replayResult) error {
	// First collect the tail: the commands after the snapshot, which determine the keys to load.
	tail := fsm.Tail{}
	_, _, err := s.offlineLog().Replay(tailCollector{State: r.state, tail: &tail}, r.setRaftVoters)
	if err != nil {
		return err
	}

	// Then load the snapshot with those keys, and apply the commands.
	restorer := partialRestorer{State: r.state, tail: tail, log: s.offlineLog()}
	r.end, r.highestTerm, err = s.offlineLog().Replay(restorer, r.setRaftVoters)
	return err
}

// A tailCollector is the [replog.Machine] for the first pass of replayInto. It adds the commands that
// follow the snapshot to tail, and leaves the embedded State unchanged.
type tailCollector struct {
	*state.State
	tail *fsm.Tail
}

// Restore returns an error if the snapshot's header names another cluster. It does not load the snapshot.
func (t tailCollector) Restore(snapshot io.Reader) error { return t.CheckSnapshotCluster(snapshot) }

// Apply adds command to the tail, but does not apply it.
func (t tailCollector) Apply(_ uint64, command []byte) (any, error) {
	t.tail.Add(command)
	return nil, nil
}

// A partialRestorer is the [replog.Machine] for the second pass of replayInto. It behaves like the
// embedded State, except that it may omit the keys that neither tail nor a recovery can access.
type partialRestorer struct {
	*state.State
	tail fsm.Tail
	log  *replog.OfflineLog
}

// Restore loads the newest snapshot. It ignores the given reader and opens the snapshot through p.log,
// because a partial state has to read the snapshot several times.
func (p partialRestorer) Restore(io.Reader) error {
	withNewestSnapshot := func(read func(snapshot io.Reader) error) error {
		_, err := p.log.Inspect(read) // opens the snapshot and passes it to read
		return err
	}
	return p.RestoreFor(p.tail, withNewestSnapshot)
}

// replayIfIncarnationReached is like replayLog, but returns nil unless the log can be replayed and has
// reached the given incarnation.
func (s *StoppedNode) replayIfIncarnationReached(incarnation uint64) *replayResult {
	// A new incarnation begins with a snapshot, so the snapshot's header is enough to rule out a
	// log of an earlier incarnation without loading the state into memory.
	if progress, err := s.inspectLog(); err == nil && progress.incarnation < incarnation {
		return nil
	}
	r, err := s.replayLog()
	if err != nil || r.state.Incarnation() < incarnation {
		return nil
	}
	return r
}

// setRaftVoters replaces r.raftVoters with the voters in configuration.
func (r *replayResult) setRaftVoters(configuration raft.Configuration) {
	clear(r.raftVoters)
	for _, server := range configuration.Servers {
		if server.Suffrage == raft.Voter {
			r.raftVoters[string(server.ID)] = true
		}
	}
}

// isVoter reports whether m is a voter in the replicated state or in Raft's configuration. The two
// can differ, for example while a member is being promoted.
func (r *replayResult) isVoter(m *fsm.Member) bool { return m.Voter || r.raftVoters[m.ID.String()] }

// removedVoters returns the members that the state has removed, but that are still voters in Raft's
// configuration, because the log ends in the middle of their removal.
//
// A recovery must take them into account. Such a member may have stopped, although Raft still counts it
// towards the quorum. It may also have entries that this node does not have.
func (r *replayResult) removedVoters() (voters []*fsm.Member) {
	for removed := range r.state.State().RemovedMembers() {
		if r.raftVoters[removed.ID.String()] {
			voters = append(voters, &fsm.Member{
				ID:          removed.ID,
				Name:        removed.Name,
				Fingerprint: removed.Fingerprint,
				Addr:        removed.Addr,
			})
		}
	}
	return voters
}
