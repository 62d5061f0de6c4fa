package replog

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// A commit precedes each read, and every third read gives up.
func TestASharedReadHasEveryEarlierCommit(t *testing.T) {
	t.Parallel()
	for _, roundTrip := range []time.Duration{time.Millisecond, 200 * time.Millisecond} {
		onVirtualTime(t, func(t *testing.T) {
			var committed, requests atomic.Uint64
			reads := readBatcher{fetch: func(ctx context.Context) (uint64, error) {
				requests.Add(1)
				index := committed.Load()
				wait.Sleep(ctx, roundTrip)
				return index, ctx.Err()
			}}
			var readers sync.WaitGroup
			for i := range 300 {
				readers.Go(func() {
					limit := roundTrip + min(roundTrip, maxBatchDelay) + time.Microsecond
					if i%3 == 0 {
						limit = roundTrip / 2
					}
					ctx, cancel := context.WithTimeout(t.Context(), limit)
					defer cancel()
					want := committed.Add(1)
					if index, err := reads.readIndex(ctx); i%3 != 0 && (err != nil || index < want) {
						t.Errorf("the read after commit %d: %d, %v", want, index, err)
					}
				})
				virtualtime.Sleep(70 * time.Microsecond)
			}
			if readers.Wait(); requests.Load() > 25 {
				t.Errorf("%d requests for 300 reads", requests.Load())
			}
		})
	}
}

func TestASharedReadEndsWithItsLastReader(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		reads := readBatcher{fetch: func(ctx context.Context) (uint64, error) { <-ctx.Done(); return 0, ctx.Err() }}
		go reads.readIndex(t.Context())
		virtualtime.Sleep(time.Millisecond)
		for _, limit := range []time.Duration{maxBatchDelay / 2, time.Second} { // before and after the request begins
			ctx, cancel := context.WithTimeout(t.Context(), limit)
			defer cancel()
			_, err := reads.readIndex(ctx)
			if virtualtime.Sleep(time.Second); !errors.Is(err, context.DeadlineExceeded) || reads.inFlight != 1 {
				t.Errorf("after %v: %v, and %d requests are left", limit, err, reads.inFlight)
			}
		}
	})
}

func TestOnlyAVoterOfTheSameTermConfirmsByAsking(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		id       string
		ahead    uint64
		confirms bool
	}{{"b", 0, true}, {"b", 1, false}, {"a", 0, false}, {"nonvoter", 0, false}} {
		onVirtualTime(t, func(t *testing.T) {
			cluster, a, _, _ := threeNodes(t)
			cluster.must(a.AddMember(t.Context(), cluster.start("nonvoter").peer()))
			cluster.isolate(a)
			_, err := a.ReadIndex(t.Context(), ReadRequester{test.id, a.raft.CurrentTerm() + test.ahead})
			if (err == nil) != test.confirms {
				t.Errorf("%+v: %v", test, err)
			}
		})
	}
}

// slowAnswers delays each answer by a millisecond.
type slowAnswers struct{ raftTransport }

func (s slowAnswers) AppendEntries(id raft.ServerID, target raft.ServerAddress,
	request *raft.AppendEntriesRequest, response *raft.AppendEntriesResponse) error {
	defer time.Sleep(time.Millisecond)
	return s.raftTransport.AppendEntries(id, target, request, response)
}

func TestAReadDuringAHeartbeatWaitsOnlyForTheNext(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		_, a, _, _ := threeNodes(t, func(config *RaftConfig) { config.Transport = slowAnswers{config.Transport} })
		a.raft.VerifyLeader()
		virtualtime.Sleep(time.Millisecond / 2)
		began := time.Now()
		_, err := a.ReadBarrier(t.Context())
		if took := time.Since(began); err != nil || took < time.Millisecond || took > 2*time.Millisecond {
			t.Errorf("after %v: %v", took, err)
		}
	})
}
