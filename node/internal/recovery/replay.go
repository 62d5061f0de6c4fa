package recovery

import (
	"errors"
	"fmt"
	"io"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
)

// replayResult is the result of a stopped node's snapshot and whole log. It has everything that was
// acknowledged, and perhaps entries that never were.
type replayResult struct {
	state       *state.State
	end         replog.LogEnd
	highestTerm uint64          // the highest that the node has seen
	raftVoters  map[string]bool // node IDs in hex, as Raft's own configuration has them
}

// errLogGone: there is nothing to recover from.
var errLogGone = errors.New("this node's log is gone: recover at another node, or restore a backup: nodectl cluster restore")

// offlineLog is the log of this node's own Raft group.
func (s *StoppedNode) offlineLog() *replog.OfflineLog {
	n := s.Node
	return &replog.OfflineLog{ID: n.ID().String(), Cluster: n.Identity().Cluster.String(), Dir: s.LogDir, Memory: s.MemoryStores, Logger: n.Logger()}
}

// replayLog opens the stores as a start does, with the same refusals, and applies all
// that they hold. The keys that neither the log nor a recovery reaches stay in the snapshot.
func (s *StoppedNode) replayLog() (*replayResult, error) {
	if err := s.Node.CheckNotRemoved(); err != nil {
		return nil, err
	}
	r := &replayResult{state: state.New(s.Node.Identity().Cluster), raftVoters: map[string]bool{}}
	tail := fsm.Tail{}
	_, _, err := s.offlineLog().Replay(tailCollector{r.state, &tail}, r.setRaftVoters)
	if err == nil { // the folder is locked, so the log is still the same
		r.end, r.highestTerm, err = s.offlineLog().Replay(partialRestorer{r.state, tail, s.offlineLog()}, r.setRaftVoters)
	}
	if errors.Is(err, replog.ErrLogMissing) {
		err = fmt.Errorf("node: replay: %w", errLogGone)
	}
	if err != nil {
		return nil, err
	}
	if _, ok := r.state.State().Cluster(); !ok {
		return nil, errors.New("node: replay: this node has no state of the cluster yet: recover at another one")
	}
	return r, nil
}

// tailCollector only notes the commands after the snapshot.
type tailCollector struct {
	*state.State
	tail *fsm.Tail
}

func (t tailCollector) Restore(snapshot io.Reader) error { return t.CheckSnapshotCluster(snapshot) }

func (t tailCollector) Apply(_ uint64, command []byte) (any, error) {
	t.tail.Add(command)
	return nil, nil
}

// partialRestorer restores only the keys that a tail needs.
type partialRestorer struct {
	*state.State
	tail fsm.Tail
	log  *replog.OfflineLog
}

func (p partialRestorer) Restore(io.Reader) error {
	return p.RestoreFor(p.tail, func(read func(io.Reader) error) error {
		_, err := p.log.Inspect(read)
		return err
	})
}

// replayIfIncarnationReached is replay for a log that is in this incarnation or a later one. It returns nil for any other log, and
// for one that cannot be read. An incarnation begins with a snapshot, so an earlier log is not read into memory.
func (s *StoppedNode) replayIfIncarnationReached(incarnation uint64) *replayResult {
	if end, err := s.inspectLog(); err == nil && end.incarnation < incarnation {
		return nil
	}
	r, err := s.replayLog()
	if err != nil || r.state.Incarnation() < incarnation {
		return nil
	}
	return r
}

func (r *replayResult) setRaftVoters(configuration raft.Configuration) {
	clear(r.raftVoters)
	for _, server := range configuration.Servers {
		if server.Suffrage == raft.Voter {
			r.raftVoters[string(server.ID)] = true
		}
	}
}

// isVoter reports whether a member is a voter in Raft's configuration or in the state. They
// differ for a moment when a member is promoted.
func (r *replayResult) isVoter(m *fsm.Member) bool { return m.Voter || r.raftVoters[m.ID.String()] }

// removedVoters returns the members that the state has removed, and whose votes Raft still counts. If such a removal was
// committed, the member has stopped and its vote is missing. Otherwise it may have entries that this node lacks.
func (r *replayResult) removedVoters() (members []*fsm.Member) {
	for gone := range r.state.State().RemovedMembers() {
		if r.raftVoters[gone.ID.String()] {
			members = append(members, &fsm.Member{ID: gone.ID, Name: gone.Name, Fingerprint: gone.Fingerprint, Addr: gone.Addr})
		}
	}
	return members
}
