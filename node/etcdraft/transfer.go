package etcdraft

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/raft/v3"

	"github.com/keycustodian/keycustodian/node"
)

// transferBackoffFactor is the time between two attempts to transfer the lead, as a multiple of
// Log.timeoutTicks, which is two election timeouts. Raft drops proposals for up to one of them.
const transferBackoffFactor = 10

// transfer is a request that another member leads. The mutex of its Log guards ticks.
type transfer struct {
	to     uint64
	ticks  int        // since the request
	result chan error // has room for the outcome
}

var _ node.HostTransfer = (*Log)(nil)

var errTransferBackoff = errors.New("the lead of the program's log was transferred without success a moment ago: " +
	"the next attempt has to wait for 20 election timeouts")

// MayTransfer implements node.HostTransfer. After a transfer that failed, it reports false for 20
// election timeouts, unless this member has lost the lead since.
func (l *Log) MayTransfer() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.checkTransferLocked() == nil
}

// checkTransferLocked returns why this member cannot transfer the lead now, or nil. The caller holds mu.
func (l *Log) checkTransferLocked() error {
	switch {
	case l.lead == nil:
		return errNotLeader
	case l.transfer != nil && l.transfer.ticks < transferBackoffFactor*l.timeoutTicks:
		return errTransferBackoff
	}
	return nil
}

// Transfer implements node.HostTransfer. It returns nil when the member with this name leads. Raft
// itself only takes the request, and drops it without notice after an election timeout.
func (l *Log) Transfer(ctx context.Context, name string) error {
	t := &transfer{result: make(chan error, 1)}
	for id := range l.Status().Config.Voters.IDs() {
		if l.options.Name(id) == name {
			t.to = id
		}
	}
	if t.to == raft.None {
		return fmt.Errorf("the program's log has no voter %.63s", name)
	}
	l.mu.Lock()
	leader, err := l.state.Lead, l.checkTransferLocked()
	if err == nil && leader != t.to {
		l.transfer = t
	}
	l.mu.Unlock()
	if err != nil || leader == t.to {
		return err
	}
	l.TransferLeadership(ctx, leader, t.to)
	select {
	case err := <-t.result:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// tick ends a transfer that has taken too long.
func (t *transfer) tick(timeoutTicks int) {
	if t.ticks++; t.ticks == timeoutTicks {
		t.finish(errors.New("the member did not take the lead within two election timeouts: it cannot be reached, or its log is behind"))
	}
}

// finishIfElected ends a transfer when there is a new leader. It reports whether there is one.
func (t *transfer) finishIfElected(leader uint64) bool {
	switch leader {
	case raft.None:
		return false
	case t.to:
		t.finish(nil)
	default:
		t.finish(errors.New("another member was elected"))
	}
	return true
}

func (t *transfer) finish(err error) {
	select {
	case t.result <- err:
	default: // it ended before
	}
}
