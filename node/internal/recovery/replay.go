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

// replayed is the result of a stopped node's snapshot and whole log. It has everything that was
// acknowledged, and perhaps entries that never were.
type replayed struct {
	state  *state.State
	end    replog.End
	term   uint64          // the highest that the node has seen
	voters map[string]bool // node IDs in hex, as Raft's own configuration has them
}

// errNoLog: there is nothing to recover from.
var errNoLog = errors.New("this node's log is gone: recover at another node, or restore a backup: nodectl cluster restore")

// log is the log of this node's own Raft group.
func (s *Stopped) log() *replog.StoppedLog {
	n := s.Node
	return &replog.StoppedLog{ID: n.ID().String(), Cluster: n.Identity().Cluster.String(), Dir: s.LogDir, Memory: s.Memory, Logger: n.Logger()}
}

// replay opens the stores as a start does, with the same refusals, and applies all
// that they hold. The keys that neither the log nor a recovery reaches stay in the snapshot.
func (s *Stopped) replay() (*replayed, error) {
	if err := s.Node.CheckNotRemoved(); err != nil {
		return nil, err
	}
	r := &replayed{state: state.New(s.Node.Identity().Cluster), voters: map[string]bool{}}
	tail := fsm.Tail{}
	_, _, err := s.log().Replay(tailReader{r.state, &tail}, r.configure)
	if err == nil { // the folder is locked, so the log is still the same
		r.end, r.term, err = s.log().Replay(partialState{r.state, tail, s.log()}, r.configure)
	}
	if errors.Is(err, replog.ErrLogGone) {
		err = fmt.Errorf("node: replay: %w", errNoLog)
	}
	if err != nil {
		return nil, err
	}
	if _, ok := r.state.State().Cluster(); !ok {
		return nil, errors.New("node: replay: this node has no state of the cluster yet: recover at another one")
	}
	return r, nil
}

// tailReader only notes the commands after the snapshot.
type tailReader struct {
	*state.State
	tail *fsm.Tail
}

func (t tailReader) Restore(snapshot io.Reader) error { return t.Check(snapshot) }

func (t tailReader) Apply(_ uint64, command []byte) (any, error) {
	t.tail.Add(command)
	return nil, nil
}

// partialState restores only the keys that a tail needs.
type partialState struct {
	*state.State
	tail fsm.Tail
	log  *replog.StoppedLog
}

func (p partialState) Restore(io.Reader) error {
	return p.RestoreFor(p.tail, func(read func(io.Reader) error) error {
		_, err := p.log.Reach(read)
		return err
	})
}

// replayFrom is replay for a log that is in this incarnation or a later one. It returns nil for any other log, and
// for one that cannot be read. An incarnation begins with a snapshot, so an earlier log is not read into memory.
func (s *Stopped) replayFrom(incarnation uint64) *replayed {
	if end, err := s.logEnd(); err == nil && end.incarnation < incarnation {
		return nil
	}
	r, err := s.replay()
	if err != nil || r.state.Incarnation() < incarnation {
		return nil
	}
	return r
}

func (r *replayed) configure(configuration raft.Configuration) {
	clear(r.voters)
	for _, server := range configuration.Servers {
		if server.Suffrage == raft.Voter {
			r.voters[string(server.ID)] = true
		}
	}
}

// isVoter reports whether a member is a voter in Raft's configuration or in the state. They
// differ for a moment when a member is promoted.
func (r *replayed) isVoter(m *fsm.Member) bool { return m.Voter || r.voters[m.ID.String()] }

// removedVoters returns the members that the state has removed, and whose votes Raft still counts. If such a removal was
// committed, the member has stopped and its vote is missing. Otherwise it may have entries that this node lacks.
func (r *replayed) removedVoters() (members []*fsm.Member) {
	for gone := range r.state.State().RemovedMembers() {
		if r.voters[gone.ID.String()] {
			members = append(members, &fsm.Member{ID: gone.ID, Name: gone.Name, Fingerprint: gone.Fingerprint, Addr: gone.Addr})
		}
	}
	return members
}
