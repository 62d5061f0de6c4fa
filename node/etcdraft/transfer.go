package etcdraft

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/raft/v3"

	"github.com/keycustodian/keycustodian/node"
)

// transferBackoffFactor is the minimum time between attempts to transfer leadership, in units of Log.timeoutTicks (two
// election timeouts). Attempts are limited because each makes Raft drop proposals for up to one election timeout.
const transferBackoffFactor = 10

// transfer is one attempt to transfer leadership to another member. Log.mu guards ticks.
//
// The attempt stays in Log.transfer until a leader is elected or another attempt replaces it. It continues to count
// ticks after it has timed out, and that count determines when the next attempt is allowed.
type transfer struct {
	to     uint64
	ticks  int        // ticks since the attempt started
	result chan error // buffered, so that finish need not wait for a receiver
}

var _ node.HostTransfer = (*Log)(nil)

var errTransferBackoff = errors.New("a Raft leadership transfer failed recently: " +
	"wait for 20 election timeouts before trying again")

// MayTransfer implements node.HostTransfer. It returns false unless this member is the leader. It also returns false
// for 20 election timeouts after a transfer has started, unless a leader has been elected since.
func (l *Log) MayTransfer() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.checkTransferLocked() == nil
}

// checkTransferLocked returns an error if this member cannot transfer leadership now. The caller must hold l.mu.
func (l *Log) checkTransferLocked() error {
	switch {
	case l.leadership == nil:
		return errNotLeader
	case l.transfer != nil && l.transfer.ticks < transferBackoffFactor*l.timeoutTicks:
		return errTransferBackoff
	}
	return nil
}

// Transfer implements node.HostTransfer. It returns nil once the named voter is the leader. Raft silently abandons
// a transfer after one election timeout, so Transfer fails if there is no new leader after two.
func (l *Log) Transfer(ctx context.Context, name string) error {
	t := &transfer{result: make(chan error, 1)}
	for id := range l.Status().Config.Voters.IDs() {
		if l.options.Name(id) == name {
			t.to = id
		}
	}
	if t.to == raft.None {
		return fmt.Errorf("the host program's Raft cluster has no voter %.63s: "+
			"leadership can be transferred only to a voting member", name)
	}
	l.mu.Lock()
	if err := l.checkTransferLocked(); err != nil {
		l.mu.Unlock()
		return err
	}
	leader := l.state.Lead
	if leader == t.to {
		l.mu.Unlock()
		return nil
	}
	l.transfer = t // from now on, the Raft loop finishes t after an election or a timeout
	l.mu.Unlock()

	l.TransferLeadership(ctx, leader, t.to)
	select {
	case err := <-t.result:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// tick counts one tick, and fails the transfer when it reaches timeoutTicks.
func (t *transfer) tick(timeoutTicks int) {
	t.ticks++
	if t.ticks == timeoutTicks {
		t.finish(errors.New("the target member did not become leader within two election timeouts: " +
			"it is unreachable, or its log is behind; check that member before you try again"))
	}
}

// finishAfterElection finishes the transfer, which has succeeded only if the newly elected leader is its target.
func (t *transfer) finishAfterElection(leader uint64) {
	if leader == t.to {
		t.finish(nil)
	} else {
		t.finish(errors.New("another member was elected leader instead of the target: " +
			"repeat the transfer if the target must be the leader"))
	}
}

func (t *transfer) finish(err error) {
	select {
	case t.result <- err:
	default: // the transfer already has a result
	}
}
