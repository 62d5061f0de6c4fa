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

// leadership holds the pending requests of one uninterrupted period in which this member is the leader.
// Log.mu guards its mutable fields.
//
// An append completes when the host program has applied its entry. A read, which is a call of Barrier, has two stages.
// First a quorum confirms that this member is still the leader, and Raft reports the commit index. The read then
// completes when the host program has applied that index.
type leadership struct {
	startIndex uint64          // the last index at the start; no previous leader committed a later entry
	ctx        context.Context // cancelled when the period ends
	cancel     context.CancelFunc
	appends    map[string][]*request // by the content of the entry
	reads      map[string]*request   // by the request context that was passed to ReadIndex
	// readsUnsafe is set if another member has become the only voter, but this leader has not stepped down. Raft then
	// confirms reads without contacting that voter, which may already have elected itself.
	readsUnsafe bool
}

// request is a pending call of Append or Barrier.
type request struct {
	done   chan struct{} // closed when the request completes
	index  uint64        // the index of the entry, or the index that a read waits for; 0 until it is known
	result any
}

// errNotLeader means that this member is not the leader. Pending requests also fail with it when the member loses
// leadership, because Raft does not report their outcome.
var errNotLeader = errors.New("this member is not the Raft leader of the host program")

func newLeadership(last uint64) *leadership {
	lead := &leadership{startIndex: last, appends: map[string][]*request{}, reads: map[string]*request{}}
	lead.ctx, lead.cancel = context.WithCancel(context.Background())
	return lead
}

// completeAppends completes every Append that is waiting for entry. Identical entries are retries of one command,
// so the first to be applied supplies the result for all of them.
func (lead *leadership) completeAppends(index uint64, entry []byte, result any) {
	for _, r := range lead.appends[string(entry)] {
		r.index, r.result = index, result
		close(r.done)
	}
	delete(lead.appends, string(entry))
}

// confirmReads sets the index to wait for in each read that a quorum has confirmed.
//
// The index is raised to startIndex, which covers every entry that a previous leader committed. This matters in a group
// with one voter: Raft then confirms a read at once, even if the new leader's commit index has not caught up yet.
func (lead *leadership) confirmReads(reads []raft.ReadState) {
	for _, read := range reads {
		if r := lead.reads[string(read.RequestCtx)]; r != nil {
			r.index = max(read.Index, lead.startIndex)
		}
	}
}

// completeReads completes the confirmed reads whose index has been applied.
func (lead *leadership) completeReads(applied uint64) {
	for id, r := range lead.reads {
		if r.index != 0 && r.index <= applied {
			close(r.done)
			delete(lead.reads, id)
		}
	}
}

// leadershipContext returns the current leadership, and a child of ctx that is cancelled with errNotLeader when that
// leadership ends. If this member is not the leader, it returns nil and ctx itself.
func (l *Log) leadershipContext(ctx context.Context) (*leadership, context.Context, context.CancelFunc) {
	l.mu.Lock()
	lead := l.leadership
	l.mu.Unlock()
	if lead == nil {
		return nil, ctx, func() {}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(lead.ctx, func() { cancel(errNotLeader) })
	return lead, ctx, func() { stop(); cancel(nil) }
}

// Append implements node.HostLog. It proposes entry and waits until the program passes the same bytes to [Log.Applied].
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

	// Tag marks the entry so that the host program's state machine can distinguish it from the program's own entries.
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

// removeAppend removes r from the pending appends, if it is still there.
func (l *Log) removeAppend(lead *leadership, entry []byte, r *request) {
	l.mu.Lock()
	defer l.mu.Unlock()
	others := slices.DeleteFunc(lead.appends[string(entry)], func(other *request) bool { return other == r })
	lead.appends[string(entry)] = others
	if len(others) == 0 {
		delete(lead.appends, string(entry))
	}
}

// checkReadsSafe returns an error if Raft's confirmation of a read cannot be trusted, because this leader did not
// step down when another member became the only voter.
func (l *Log) checkReadsSafe(lead *leadership) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if lead.readsUnsafe {
		return errors.New("cannot read safely: this member is still the Raft leader, " +
			"but another member is the only voter: set raft.Config.StepDownOnRemoval")
	}
	return nil
}

// Barrier implements node.HostLog. It waits until the program has applied every entry that was committed before the
// call. It uses ReadIndex, which costs a round of heartbeats but no log entry.
func (l *Log) Barrier(ctx context.Context) error {
	lead, ctx, cancel := l.leadershipContext(ctx)
	defer cancel()
	if lead == nil {
		return errNotLeader
	}
	id := make([]byte, 16) // random, because other members and the program also call ReadIndex
	rand.Read(id)
	r := &request{done: make(chan struct{})}
	l.mu.Lock()
	lead.reads[string(id)] = r
	l.mu.Unlock()

	if err := l.ReadIndex(ctx, id); err != nil {
		return l.abandonRead(lead, id, r, err)
	}
	select {
	case <-r.done:
		return l.checkReadsSafe(lead)
	case <-ctx.Done():
		return l.abandonRead(lead, id, r, context.Cause(ctx))
	}
}

// abandonRead removes r from the pending reads, and wraps err with the stage that r had reached.
func (l *Log) abandonRead(lead *leadership, id []byte, r *request, err error) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(lead.reads, string(id))
	if r.index == 0 {
		return fmt.Errorf("no quorum has confirmed that this member is the leader: %w", err)
	}
	return fmt.Errorf("the host program has applied entry %d, but the read requires %d (see etcdraft.Log.Applied): %w",
		l.applied, r.index, err)
}
