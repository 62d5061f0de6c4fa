package replog

import (
	"context"
	"errors"
	"testing"
	"time"
)

// refusingLog is a leader that refuses one command with a reason, and then waits for the end of each request.
type refusingLog struct {
	RouterBackend
	reason error
}

func (*refusingLog) Err() error           { return nil }
func (*refusingLog) DiskErr() error       { return nil }
func (*refusingLog) HasLeaderRole() bool  { return true }
func (*refusingLog) Leader() (Peer, bool) { return Peer{}, false }

func (l *refusingLog) AppendAsLeader(ctx context.Context, _ []byte) (AppliedCommand, error) {
	if reason := l.reason; reason != nil {
		l.reason = nil
		return AppliedCommand{}, WrapNotAppended(reason)
	}
	<-ctx.Done()
	return AppliedCommand{}, WrapNotAppended(ctx.Err())
}

func TestAProposalKeepsItsReasonWhenItsTimeEnds(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		reason := errors.New("a member has an old build")
		r := NewRouter(&refusingLog{reason: reason}, "a", nil, time.Second, time.Minute, 10*time.Second)
		if _, err := r.Propose(t.Context(), nil); !errors.Is(err, ErrNotAppended) || !errors.Is(err, reason) {
			t.Errorf("got %v", err)
		}
	})
}
