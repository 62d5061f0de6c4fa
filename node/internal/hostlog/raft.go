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

// OnRaft adapts the hashicorp/raft group of a host program to the [HostLog] interface, so that the nodes
// embedded in that program can share its log. For the nodes' entries, the host's state machine must return
// the result of [Replica.Apply].
//
// Idle nodes add no entries to the log, because they confirm reads by comparing terms; see [HostTerm].
// After an election, or while commands are being appended, a read needs [raft.Raft.Barrier] instead, which
// adds one empty entry. At most one barrier runs at a time.
func OnRaft(r *raft.Raft, options RaftOptions) HostLog {
	if options.Tag == nil {
		options.Tag = func(entry []byte) []byte { return entry }
	}
	if options.Name == nil {
		options.Name = func(id raft.ServerID) string { return string(id) }
	}
	h := &raftHost{raft: r, options: options}
	// Raft calls an observer's filter for every event, so the filter can serve as a callback. The observer
	// then needs neither a channel nor a goroutine that reads from it.
	signalChange := func(o *raft.Observation) bool {
		switch o.Data.(type) {
		case raft.LeaderObservation, raft.RaftState, raft.PeerObservation:
			h.changed.Broadcast()
		}
		return false // discard the observation
	}
	r.RegisterObserver(raft.NewObserver(nil /* channel */, false /* blocking */, signalChange))
	return h
}

// A raftHost implements HostLog, HostTerm and HostTransfer with hashicorp/raft.
type raftHost struct {
	raft         *raft.Raft
	options      RaftOptions
	changed      wait.Signal   // signalled when the leader, this server's role or its peers change
	gate         wait.Gate     // counts the unfinished Raft futures, so that Log.Close can wait for them
	transferTerm atomic.Uint64 // the term of the last attempt to transfer the leadership
	dataKeys     DataKeys      // nil unless set by OnRaftWithDataKeys
}

// enqueueTimeout is how long an entry may wait to enter the queue of the host's Raft.
const enqueueTimeout = 5 * time.Second

// Append implements HostLog.
func (h *raftHost) Append(ctx context.Context, entry []byte) (uint64, any, error) {
	waiter := &replog.FutureWaiter[raft.ApplyFuture]{}
	applyReturned := make(chan struct{})
	err := waiter.StartAndWait(ctx, &h.gate, func() raft.ApplyFuture {
		defer close(applyReturned)
		return h.raft.Apply(h.options.Tag(entry), enqueueTimeout)
	})
	// StartAndWait runs the function in a goroutine, and returns early if ctx is done. Wait for Apply even
	// then: an entry that was enqueued after Append had returned could be missed by the next barrier.
	<-applyReturned
	switch {
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrEnqueueTimeout),
		errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return 0, nil, replog.WrapNotAppended(err)
	case err != nil:
		return 0, nil, err
	}
	return waiter.Future.Index(), waiter.Future.Response(), nil
}

// Barrier implements HostLog.
func (h *raftHost) Barrier(ctx context.Context) error {
	waiter := &replog.FutureWaiter[raft.Future]{}
	return waiter.StartAndWait(ctx, &h.gate, func() raft.Future { return h.raft.Barrier(enqueueTimeout) })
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

// Term implements HostTerm. It returns 0, meaning unknown, once Raft has shut down. The host may have
// started a new Raft instance on the same stores, which could be voting in later terms.
func (h *raftHost) Term() uint64 {
	if h.raft.State() == raft.Shutdown {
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
			waiter := &replog.FutureWaiter[raft.Future]{}
			return waiter.StartAndWait(ctx, &h.gate, func() raft.Future {
				return h.raft.LeadershipTransferToServer(server.ID, server.Address)
			})
		}
	}
	return fmt.Errorf("the host program's Raft cluster has no voter named %.63s: only a voter can become the leader",
		name)
}
