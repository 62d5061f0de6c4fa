package replog

import (
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// ReadIndexHere reads the commit index first. Then it makes sure that this node led at that
// moment: a majority must answer, in this term, heartbeats that were sent afterwards. So the index
// includes everything that any leader committed before the call.
func (l *Raft) ReadIndexHere(ctx context.Context) (uint64, error) {
	if err := l.Err(); err != nil {
		return 0, err
	}
	leadership := l.leadership.Load()
	if leadership == nil || l.raft.State() != raft.Leader {
		return 0, l.notLeader()
	}
	index := leadership.visible(l.raft.CommitIndex())
	round := l.acks.begin()
	for {
		future := &Pending[raft.Future]{}
		if err := future.Wait(ctx, &l.gate, l.raft.VerifyLeader); err != nil {
			return 0, l.readError(err)
		}
		if l.raft.State() != raft.Leader || l.raft.CurrentTerm() != leadership.term {
			return 0, l.notLeader()
		}
		servers := l.raft.GetConfiguration().Configuration().Servers
		if l.acks.confirmed(raft.ServerID(l.config.ID), servers, leadership.term, round) {
			return index, nil
		}
		if !wait.Sleep(ctx, l.config.Heartbeat/80) {
			return 0, context.Cause(ctx)
		}
	}
}

func (l *Raft) readError(err error) error {
	if errors.Is(err, raft.ErrNotLeader) || errors.Is(err, raft.ErrLeadershipLost) {
		return l.notLeader()
	}
	return err
}

// AppliedIndex implements Log.
func (l *Raft) AppliedIndex() uint64 { return l.machine.applied.Load() }

// AppliedChanged implements Log.
func (l *Raft) AppliedChanged() <-chan struct{} { return l.machine.changed.Next() }

// WaitApplied implements Log.
func (l *Raft) WaitApplied(ctx context.Context, index uint64) error {
	for {
		changed, failure := l.AppliedChanged(), l.stores.disk.begun.Next()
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
		case <-l.failed:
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
