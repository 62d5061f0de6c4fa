package hostlog

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// OnRaft adapts a hashicorp/raft group to the [HostLog] interface. For the custodians' entries, the
// host's state machine must return the result of [Replica.Apply].
//
// Idle custodians add no entries to the log; see [HostTerm]. A barrier, which is needed after an
// election or during changes, adds one empty entry. At most one barrier runs at a time.
func OnRaft(r *raft.Raft, options RaftOptions) HostLog {
	if options.Tag == nil {
		options.Tag = func(entry []byte) []byte { return entry }
	}
	if options.Name == nil {
		options.Name = func(id raft.ServerID) string { return string(id) }
	}
	h := &raftHost{raft: r, options: options}
	r.RegisterObserver(raft.NewObserver(nil, false, func(o *raft.Observation) bool {
		switch o.Data.(type) {
		case raft.LeaderObservation, raft.RaftState, raft.PeerObservation:
			h.changed.Broadcast()
		}
		return false // no channel receives observations
	}))
	return h
}

type raftHost struct {
	raft         *raft.Raft
	options      RaftOptions
	changed      wait.Signal
	gate         wait.Gate
	transferTerm atomic.Uint64 // the term of the last attempt to transfer the leadership
}

// enqueueTimeout is how long an entry may wait to enter the queue of the host's Raft.
const enqueueTimeout = 5 * time.Second

// Append implements HostLog.
func (h *raftHost) Append(ctx context.Context, entry []byte) (uint64, any, error) {
	future, queued := &replog.FutureWaiter[raft.ApplyFuture]{}, make(chan struct{})
	err := future.StartAndWait(ctx, &h.gate, func() raft.ApplyFuture {
		defer close(queued)
		return h.raft.Apply(h.options.Tag(entry), enqueueTimeout)
	})
	<-queued // HostTerm requires that the entry is not enqueued after Append has returned
	switch {
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrEnqueueTimeout),
		errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return 0, nil, replog.WrapNotAppended(err)
	case err != nil:
		return 0, nil, err
	}
	return future.Future.Index(), future.Future.Response(), nil
}

// Barrier implements HostLog.
func (h *raftHost) Barrier(ctx context.Context) error {
	future := &replog.FutureWaiter[raft.Future]{}
	return future.StartAndWait(ctx, &h.gate, func() raft.Future { return h.raft.Barrier(enqueueTimeout) })
}

// Leader implements HostLog.
func (h *raftHost) Leader() string {
	_, id := h.raft.LeaderWithID()
	if id == "" {
		return ""
	}
	return h.options.Name(id)
}

// Members implements HostLog.
func (h *raftHost) Members() []HostMember {
	var members []HostMember
	for _, server := range h.raft.GetConfiguration().Configuration().Servers {
		members = append(members, HostMember{Name: h.options.Name(server.ID), Voter: server.Suffrage == raft.Voter})
	}
	return members
}

// Changed implements HostLog.
func (h *raftHost) Changed() <-chan struct{} { return h.changed.Next() }

// LastIndex implements HostLog.
func (h *raftHost) LastIndex() uint64 { return h.raft.LastIndex() }

// Term implements HostTerm.
func (h *raftHost) Term() uint64 {
	if h.raft.State() == raft.Shutdown { // a new instance may be using the same stores and voting in later terms
		return 0
	}
	return h.raft.CurrentTerm()
}

var _ HostTransfer = (*raftHost)(nil)

// MayTransfer implements HostTransfer. It allows one attempt per term, because hashicorp/raft may
// stop accepting entries after two failed transfers.
func (h *raftHost) MayTransfer() bool { return h.transferTerm.Load() != h.Term() }

// Transfer implements HostTransfer.
func (h *raftHost) Transfer(ctx context.Context, name string) error {
	h.transferTerm.Store(h.Term())
	for _, server := range h.raft.GetConfiguration().Configuration().Servers {
		if server.Suffrage == raft.Voter && h.options.Name(server.ID) == name {
			future := &replog.FutureWaiter[raft.Future]{}
			return future.StartAndWait(ctx, &h.gate, func() raft.Future {
				return h.raft.LeadershipTransferToServer(server.ID, server.Address)
			})
		}
	}
	return fmt.Errorf("the host's log has no voter %.63s", name)
}
