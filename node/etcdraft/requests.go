package etcdraft

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3"

	"github.com/keycustodian/keycustodian/node"
)

// leadership is a time in which this member leads without interruption, and what the custodians
// asked of it. The mutex of its Log guards the fields.
type leadership struct {
	startIndex uint64 // the last index at its beginning: no entry above it was committed before
	ctx        context.Context
	cancel     context.CancelFunc
	appends    map[string][]*request // by the entry
	reads      map[string]*request   // by the context of the ReadIndex
	// readsUnsafe says that the group's only voter is another member. Raft then confirms reads without asking it.
	readsUnsafe bool
}

// request is an entry that is to be applied, or a read that waits for an index.
type request struct {
	done   chan struct{} // closed with the answer
	index  uint64        // 0: not known yet
	result any
}

// errNotLeader ends all requests when the member loses the lead: raft says nothing more of them.
var errNotLeader = errors.New("this member does not lead the program's log")

func newLeadership(last uint64) *leadership {
	lead := &leadership{startIndex: last, appends: map[string][]*request{}, reads: map[string]*request{}}
	lead.ctx, lead.cancel = context.WithCancel(context.Background())
	return lead
}

// completeAppends answers those who have appended this entry. Equal entries are one command that was sent
// twice, so the first one answers all.
func (lead *leadership) completeAppends(index uint64, entry []byte, result any) {
	for _, r := range lead.appends[string(entry)] {
		r.index, r.result = index, result
		close(r.done)
	}
	delete(lead.appends, string(entry))
}

// confirmReads takes note of reads for which a majority has confirmed the leader. A group of one confirms
// at once, even before the leader knows what its predecessor committed: so none is below began.
func (lead *leadership) confirmReads(reads []raft.ReadState) {
	for _, read := range reads {
		if r := lead.reads[string(read.RequestCtx)]; r != nil {
			r.index = max(read.Index, lead.startIndex)
		}
	}
}

// completeReads answers the reads that wait for no later entry.
func (lead *leadership) completeReads(applied uint64) {
	for id, r := range lead.reads {
		if r.index != 0 && r.index <= applied {
			close(r.done)
			delete(lead.reads, id)
		}
	}
}

// leadershipContext returns the present leadership, or nil, and a context that also ends with it.
func (l *Log) leadershipContext(ctx context.Context) (*leadership, context.Context, context.CancelFunc) {
	l.mu.Lock()
	lead := l.lead
	l.mu.Unlock()
	if lead == nil {
		return nil, ctx, func() {}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(lead.ctx, func() { cancel(errNotLeader) })
	return lead, ctx, func() { stop(); cancel(nil) }
}

// Append implements node.HostLog.
func (l *Log) Append(ctx context.Context, entry []byte) (uint64, any, error) {
	lead, ctx, cancel := l.leadershipContext(ctx)
	defer cancel()
	if lead == nil {
		return 0, nil, fmt.Errorf("%w: %w", node.ErrNotAppended, errNotLeader)
	}
	r := &request{done: make(chan struct{})}
	l.mu.Lock()
	lead.appends[string(entry)] = append(lead.appends[string(entry)], r)
	l.mu.Unlock()
	defer l.removeAppend(lead, entry, r)
	err := l.Propose(ctx, l.options.Tag(entry))
	switch {
	case errors.Is(err, raft.ErrProposalDropped):
		return 0, nil, fmt.Errorf("%w: %w", node.ErrNotAppended, err)
	case ctx.Err() != nil:
		return 0, nil, context.Cause(ctx)
	case err != nil:
		return 0, nil, err
	}
	select {
	case <-r.done:
		return r.index, r.result, nil
	case <-ctx.Done():
		return 0, nil, context.Cause(ctx)
	}
}

// removeAppend removes a request, unless it was answered.
func (l *Log) removeAppend(lead *leadership, entry []byte, r *request) {
	l.mu.Lock()
	defer l.mu.Unlock()
	others := slices.DeleteFunc(lead.appends[string(entry)], func(other *request) bool { return other == r })
	lead.appends[string(entry)] = others
	if len(others) == 0 {
		delete(lead.appends, string(entry))
	}
}

// checkReadsSafe refuses raft's confirmation of a leader that has not stepped down at its removal.
func (l *Log) checkReadsSafe(lead *leadership) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if lead.readsUnsafe {
		return errors.New("this member leads the program's log, and another one is its only voter: set raft.Config.StepDownOnRemoval")
	}
	return nil
}

// Barrier implements node.HostLog. It costs a heartbeat, and no entry.
func (l *Log) Barrier(ctx context.Context) error {
	lead, ctx, cancel := l.leadershipContext(ctx)
	defer cancel()
	if lead == nil {
		return errNotLeader
	}
	id := make([]byte, 16) // random: other members and the program ask too
	rand.Read(id)
	r := &request{done: make(chan struct{})}
	l.mu.Lock()
	lead.reads[string(id)] = r
	l.mu.Unlock()
	err := l.ReadIndex(ctx, id)
	if err == nil {
		select {
		case <-r.done:
			return l.checkReadsSafe(lead)
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(lead.reads, string(id))
	if r.index == 0 {
		return fmt.Errorf("no majority has confirmed that this member leads: %w", err)
	}
	return fmt.Errorf("the program has applied entry %d, and not yet %d (etcdraft.Log.Applied): %w", l.applied, r.index, err)
}
