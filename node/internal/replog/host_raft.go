package replog

import (
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// maxHostCommitTimeout limits how long the followers of a host's quiet log wait to learn of a commit.
const maxHostCommitTimeout = 10 * time.Millisecond

// NewHostRaft starts the Raft instance of a host program, with the precautions that node.NewRaft documents.
func NewHostRaft(config *raft.Config, machine raft.FSM, logs raft.LogStore, stable raft.StableStore,
	snapshots raft.SnapshotStore, transport raft.Transport) (*raft.Raft, error) {
	if config.NoSnapshotRestoreOnStart {
		return nil, errors.New("node: raft.Config.NoSnapshotRestoreOnStart must be false, " +
			"because the nodes' state is held in memory")
	}
	adjusted := *config
	adjusted.CommitTimeout = min(config.CommitTimeout, maxHostCommitTimeout)
	stop := func(r *raft.Raft, cause error) {
		if errors.Is(cause, ErrDiverged) {
			cause = fmt.Errorf("%w; remove this server from the group, and add it again with empty stores", cause)
		}
		hostLogger(config).Error("shutting down Raft", "error", cause)
		go r.Shutdown().Error() // closes the transport once Raft's goroutines, which may include this one, have exited
	}
	follower := followerGuard{logs: logs, stop: stop, appliedFile: new(AppliedIndexFile)}
	guarded := newGuardedRaft(unpipelinedTransport{transport}, follower)
	votes := &orderedVoteStore{StableStore: stable}
	guardedTransport := guarded.transport.withFeaturesOf(transport)
	r, err := raft.NewRaft(&adjusted, machine, guarded.logs, votes, snapshots, guardedTransport)
	if err != nil {
		return nil, err
	}
	guarded.attach(r)

	// A Raft that shuts itself down does not close its transport, and the host cannot reach the guard to close it.
	// Raft calls an observer's filter for every event, so the filter can serve as a callback.
	stopGuard := func(o *raft.Observation) bool {
		if o.Data == raft.Shutdown {
			guarded.transport.stop()
		}
		return false // discard the observation
	}
	r.RegisterObserver(raft.NewObserver(nil /* channel */, false /* blocking */, stopGuard))
	return r, nil
}

// hostLogger returns the logger that Raft uses with config.
func hostLogger(config *raft.Config) hclog.Logger {
	if config.Logger != nil {
		return config.Logger
	}
	return hclog.New(&hclog.LoggerOptions{
		Name: "raft", Level: hclog.LevelFromString(config.LogLevel), Output: config.LogOutput,
	})
}

// An unpipelinedTransport makes Raft send one request at a time to each follower, as MaxRPCsInFlight: 1 does.
type unpipelinedTransport struct{ raft.Transport }

// AppendEntriesPipeline implements [raft.Transport].
func (unpipelinedTransport) AppendEntriesPipeline(raft.ServerID, raft.ServerAddress) (raft.AppendPipeline, error) {
	return nil, raft.ErrPipelineReplicationNotSupported
}

// Close closes the wrapped transport if that implements [raft.WithClose].
func (t unpipelinedTransport) Close() error {
	if closer, ok := t.Transport.(raft.WithClose); ok {
		return closer.Close()
	}
	return nil
}

// An orderedVoteStore makes the vote of a host's Raft safe against a crash. Unlike a [voteStore], it retains Raft's
// stored format, so a host can adopt it or drop it at any time.
//
// Raft writes the term of a vote first and the candidate second. A crash in between would leave the new term with the
// previous candidate, who would then get this term's vote without a check of its log. An orderedVoteStore reverses
// the order. The new candidate with the previous term is harmless, because Raft has already stored a later current
// term, and refuses requests of earlier terms.
type orderedVoteStore struct {
	raft.StableStore
	pendingTerm uint64 // the term of the vote being written; needs no lock, because only Raft's main loop votes
}

// SetUint64 implements raft.StableStore. It defers writing the term of a vote until Set has written the candidate.
func (s *orderedVoteStore) SetUint64(key []byte, value uint64) error {
	if string(key) == keyVoteTerm {
		s.pendingTerm = value
		return nil
	}
	return s.StableStore.SetUint64(key, value)
}

// Set implements raft.StableStore. After the candidate of a vote, it also writes the deferred term.
func (s *orderedVoteStore) Set(key, value []byte) error {
	if err := s.StableStore.Set(key, value); err != nil || string(key) != keyVoteCandidate {
		return err
	}
	return s.StableStore.SetUint64([]byte(keyVoteTerm), s.pendingTerm)
}
