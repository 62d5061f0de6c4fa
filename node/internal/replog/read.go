package replog

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"
)

// This file implements linearizable reads with Raft's ReadIndex protocol. A member obtains a read
// index from the leader, waits until it has applied the log up to that index, and then reads its own
// state. A read appends nothing to the log.

// A ReadRequester identifies the member that requests a read index from the leader. The leader needs
// a quorum to confirm its leadership, and may count the requester towards that quorum. The zero value
// is valid, and is never counted.
type ReadRequester struct {
	ID   string // the member's node ID
	Term uint64 // the member's Raft term at some moment after the read began, or 0 if unknown
}

// ReadIndexAsLeader implements [RouterBackend]. It returns an index that covers every command that
// any leader committed before the read began. This node must be the leader.
//
// It first reads the commit index, and then confirms that no later leader can have committed
// anything. For that, a quorum must acknowledge requests that this node sent afterwards in its
// current term. A requester that is a voter in the same term counts towards the quorum, because its
// request proves the same as an acknowledgement: it knew of no later term after the read began.
func (l *Raft) ReadIndexAsLeader(ctx context.Context, requester ReadRequester) (uint64, error) {
	if err := l.Err(); err != nil {
		return 0, err
	}
	// leadership is nil unless this node was elected and has applied the entries of earlier terms.
	leadership := l.leaderTerm.Load()
	if leadership == nil || l.raft.State() != raft.Leader {
		return 0, l.notLeaderError()
	}
	// The commit index may be that of one of Raft's internal entries, which no state machine applies.
	// applyTarget converts it to an index that a member can wait for.
	index := leadership.applyTarget(l.raft.CommitIndex())

	if err := l.confirmLeadership(ctx, leadership.term, requester); err != nil {
		return 0, err
	}
	return index, nil
}

// confirmLeadership waits until a quorum has confirmed that this node is still the leader in term. It
// fails if this node loses that leadership or ctx is done.
func (l *Raft) confirmLeadership(ctx context.Context, term uint64, requester ReadRequester) error {
	// The tracker wraps the transport. It labels outgoing requests with a counter, the round, and records
	// the latest round that each member has acknowledged. Start a new round, so that only the requests
	// sent from now on count.
	round := l.tracker.startReadRound()
	// These members count towards the quorum without an acknowledgement.
	confirmedIDs := []string{l.config.ID}
	if requester.Term == term {
		confirmedIDs = append(confirmedIDs, requester.ID)
	}

	needHeartbeats := true
	for {
		acksChanged := l.tracker.acksChanged.Next() // subscribe before checking, so that no change is missed
		servers := l.raft.GetConfiguration().Configuration().Servers
		if l.raft.State() != raft.Leader || l.raft.CurrentTerm() != term {
			return l.notLeaderError()
		}
		if l.tracker.hasQuorumAck(servers, term, round, confirmedIDs...) {
			return nil
		}
		if needHeartbeats {
			// VerifyLeader makes Raft send heartbeats immediately. Its success is not sufficient,
			// because it also counts responses to heartbeats that were sent before this round.
			// Nor is it necessary: it waits for the leader's disk, while the regular heartbeats continue.
			verifyCtx, cancel := context.WithTimeout(ctx, raftHeartbeatInterval(l.config.HeartbeatTimeout))
			waiter := &FutureWaiter[raft.Future]{}
			err := waiter.StartAndWait(verifyCtx, &l.futureGate, l.raft.VerifyLeader)
			cancel()
			if err != nil && !errors.Is(err, context.DeadlineExceeded) {
				return l.translateReadError(err)
			}
			needHeartbeats = false
			continue
		}
		select {
		case <-acksChanged:
		case <-time.After(raftHeartbeatInterval(l.config.HeartbeatTimeout)):
			needHeartbeats = true // no acknowledgement has arrived, so send more
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// translateReadError converts Raft's errors for a loss of leadership into a [NotLeaderError]. It
// returns other errors unchanged.
func (l *Raft) translateReadError(err error) error {
	if errors.Is(err, raft.ErrNotLeader) || errors.Is(err, raft.ErrLeadershipLost) {
		return l.notLeaderError()
	}
	return err
}

// AppliedIndex returns the index of the last command or configuration that this node has applied.
func (l *Raft) AppliedIndex() uint64 { return l.fsm.appliedIndex.Load() }

// AppliedChanged returns a channel that is closed when AppliedIndex may next have increased.
func (l *Raft) AppliedChanged() <-chan struct{} { return l.fsm.appliedChanged.Next() }

// WaitApplied waits until this node has applied the entry at index. It fails if ctx is done or the
// log stops. It also fails, with [ErrDisk], if the node does not have the entry yet and is unable to
// write to its disk.
func (l *Raft) WaitApplied(ctx context.Context, index uint64) error {
	for {
		// Subscribe before checking, so that no change is missed.
		appliedChanged := l.AppliedChanged()
		writeFailed := l.stores.monitored.writeFailed.Next()
		if l.AppliedIndex() >= index {
			return nil
		}
		if err := l.Err(); err != nil {
			return err
		}
		if err := l.DiskErr(); err != nil && l.raft.LastIndex() < index {
			return fmt.Errorf("node: wait to catch up to log entry %d (now at %d): %w", index, l.AppliedIndex(), err)
		}
		select {
		case <-appliedChanged:
		case <-writeFailed:
		case <-l.stoppedCh:
		case <-ctx.Done():
			return fmt.Errorf("node: wait to catch up to log entry %d (now at %d): %w",
				index, l.AppliedIndex(), context.Cause(ctx))
		}
	}
}

// SyncAppliedIndex ensures that the [AppliedIndexFile] on disk shows the entry at index as applied.
// The node then refuses to start with a log that has been rolled back to before that entry.
// SyncAppliedIndex fails if this node has not applied the entry yet.
func (l *Raft) SyncAppliedIndex(index uint64) error {
	if applied := l.AppliedIndex(); applied < index {
		return fmt.Errorf("node: cannot record log entry %d as applied: the last applied entry is %d", index, applied)
	}
	return l.appliedFile.Sync()
}
