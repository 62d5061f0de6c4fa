package replog

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"
)

// ReadRequester is the member that asks the leader for a read index.
type ReadRequester struct {
	ID   string
	Term uint64 // its term at a moment after the read began; 0: unknown
}

// ReadIndexAsLeader reads the commit index first. Then it makes sure that this node led at that
// moment: a majority must answer, in this term, heartbeats that were sent afterwards. So the index
// includes everything that any leader committed before the read began. An asker in this term counts
// as if it had answered.
func (l *Raft) ReadIndexAsLeader(ctx context.Context, asker ReadRequester) (uint64, error) {
	if err := l.Err(); err != nil {
		return 0, err
	}
	leadership := l.leaderTerm.Load()
	if leadership == nil || l.raft.State() != raft.Leader {
		return 0, l.notLeaderError()
	}
	index := leadership.applyTarget(l.raft.CommitIndex())
	round, known := l.tracker.startReadRound(), []string{l.config.ID}
	if asker.Term == leadership.term {
		known = append(known, asker.ID)
	}
	for verify := true; ; {
		acked := l.tracker.acksChanged.Next()
		servers := l.raft.GetConfiguration().Configuration().Servers
		if l.raft.State() != raft.Leader || l.raft.CurrentTerm() != leadership.term {
			return 0, l.notLeaderError()
		}
		if l.tracker.hasQuorumAck(servers, leadership.term, round, known...) {
			return index, nil
		}
		if verify { // makes Raft send heartbeats, but may return on answers to older ones
			future := &FutureWaiter[raft.Future]{}
			if err := future.StartAndWait(ctx, &l.futureGate, l.raft.VerifyLeader); err != nil {
				return 0, l.translateReadError(err)
			}
			verify = false
			continue
		}
		select {
		case <-acked:
		case <-time.After(l.config.HeartbeatTimeout / 10):
			verify = true
		case <-ctx.Done():
			return 0, context.Cause(ctx)
		}
	}
}

func (l *Raft) translateReadError(err error) error {
	if errors.Is(err, raft.ErrNotLeader) || errors.Is(err, raft.ErrLeadershipLost) {
		return l.notLeaderError()
	}
	return err
}

// AppliedIndex implements Log.
func (l *Raft) AppliedIndex() uint64 { return l.machine.appliedIndex.Load() }

// AppliedChanged implements Log.
func (l *Raft) AppliedChanged() <-chan struct{} { return l.machine.appliedChanged.Next() }

// WaitApplied implements Log.
func (l *Raft) WaitApplied(ctx context.Context, index uint64) error {
	for {
		changed, failure := l.AppliedChanged(), l.stores.monitored.writeFailed.Next()
		if l.AppliedIndex() >= index {
			return nil
		}
		if err := l.Err(); err != nil {
			return err
		}
		if err := l.DiskErr(); err != nil && l.raft.LastIndex() < index {
			return fmt.Errorf("node: wait for entry %d, at %d: %w", index, l.AppliedIndex(), err)
		}
		select {
		case <-changed:
		case <-failure:
		case <-l.stoppedCh:
		case <-ctx.Done():
			return fmt.Errorf("node: wait for entry %d, at %d: %w", index, l.AppliedIndex(), context.Cause(ctx))
		}
	}
}

// SyncAppliedIndex implements Log.
func (l *Raft) SyncAppliedIndex(index uint64) error {
	if applied := l.AppliedIndex(); applied < index {
		return fmt.Errorf("node: mark entry %d: only %d are applied", index, applied)
	}
	return l.appliedFile.Sync()
}
