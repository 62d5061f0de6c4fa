package local

import (
	"context"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// electingLog has a dead leader until elected is closed.
type electingLog struct {
	replog.Log
	elected chan struct{}
}

func (l electingLog) LeaderChanged() <-chan struct{} { return l.elected }

func (l electingLog) Propose(context.Context, []byte) (replog.Applied, error) {
	select {
	case <-l.elected:
		return replog.Applied{Result: fsm.Result{}}, nil
	default:
		return replog.Applied{}, replog.UnknownOutcome(io.EOF)
	}
}

func TestAProposalIsRepeatedAsSoonAsThereIsANewLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const election = ProposeRetry / 5
		n, log, began := &Node{contact: contact{now: time.Now}}, electingLog{elected: make(chan struct{})}, time.Now()
		n.Enter(&Membership{Log: log})
		time.AfterFunc(election, func() { close(log.elected) })
		_, err := n.Propose(t.Context(), fsm.Command{Header: fsm.Header{Request: NewRequest()}, Body: &fsm.CoverReset{}})
		if took := time.Since(began); err != nil || took != election {
			t.Errorf("after %v: %v", took, err)
		}
	})
}
