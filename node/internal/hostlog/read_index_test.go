package hostlog

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// termLog is a scripted log of five voters that tells its term, and counts its barriers.
type termLog struct {
	scriptedLog
	term     atomic.Uint64
	barriers atomic.Int32
	append   func(context.Context) (uint64, any, error)
}

func (l *termLog) Term() uint64 { return l.term.Load() }

func (l *termLog) Barrier(context.Context) error {
	l.barriers.Add(1)
	return nil
}

func (l *termLog) Append(ctx context.Context, _ []byte) (uint64, any, error) { return l.append(ctx) }

func (*termLog) Members() []HostMember {
	return []HostMember{
		{Name: "a", Voter: true}, {Name: "b", Voter: true}, {Name: "c", Voter: true}, {Name: "d", Voter: true},
		{Name: "e", Voter: true}, {Name: "f", Voter: false},
	}
}

// openLeader opens a node that leads in term 7. The others know the terms in known; those that are
// not in it do not answer.
func openLeader(t testing.TB, r *Replica, known map[string]uint64) (*Log, *termLog) {
	t.Helper()
	host := &termLog{}
	host.leader, host.last = "a", func() uint64 { return 0 }
	host.term.Store(7)
	r.Attach(host)
	l, err := Open(Config{
		Cluster: testCluster,
		ID:      "a", Name: "a", Replica: r, AppliedFile: &replog.AppliedIndexFile{}, Files: &datadir.Memory{}, Logger: slog.New(slog.DiscardHandler),
		MemberByName: func(name string) (replog.Peer, bool) { return replog.Peer{ID: name}, name != "e" }, Fatal: func(error) {},
		NameInState: func() string { return "a" },
		Stamp:       func(command []byte) ([]byte, error) { return command, nil },
		QueryTerm: func(ctx context.Context, peer replog.Peer) (uint64, error) {
			if term, ok := known[peer.ID]; ok {
				return term, nil
			}
			<-ctx.Done()
			return 0, ctx.Err()
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close(context.Background()) })
	synctest.Wait() // the first barrier of its term has passed
	return l, host
}

// A read costs the host no entry only if a majority of its voters knows no later term.
func TestAMajorityConfirmsTheTerm(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		known map[string]uint64
		free  bool
	}{
		"two others know it":                {map[string]uint64{"b": 7, "c": 7}, true},
		"one has not heard of it yet":       {map[string]uint64{"b": 6, "c": 7}, true},
		"one other knows it":                {map[string]uint64{"b": 7}, false},
		"a majority knows a later one":      {map[string]uint64{"b": 7, "c": 8, "d": 8}, false},
		"one is down and one has stopped":   {map[string]uint64{"b": 7, "c": 0}, false},
		"a member that does not vote knows": {map[string]uint64{"b": 7, "f": 7}, false},
		"one has no custodian here":         {map[string]uint64{"b": 7, "e": 7}, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l, host := openLeader(t, begunReplica(t, 1), test.known)
				before := host.barriers.Load()
				if _, err := l.ReadIndexAsLeader(t.Context(), replog.ReadRequester{}); err != nil {
					t.Fatal(err)
				}
				if free := host.barriers.Load() == before; free != test.free {
					t.Errorf("without an entry: %v", free)
				}
			})
		})
	}
}

// After anything that this member may not have applied, a read needs a barrier once more.
func TestWhatNeedsABarrierAgain(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		happens func(t *testing.T, l *Log, host *termLog)
		free    bool
	}{
		"nothing": {func(*testing.T, *Log, *termLog) {}, true},
		"an entry that is applied": {func(t *testing.T, l *Log, host *termLog) {
			host.append = func(context.Context) (uint64, any, error) { return 2, fsm.Result{}, nil }
			if _, err := l.AppendAsLeader(t.Context(), nil); err != nil {
				t.Fatal(err)
			}
		}, true},
		"an entry that may be applied later": {func(t *testing.T, l *Log, host *termLog) {
			host.append = func(context.Context) (uint64, any, error) { return 0, nil, errors.New("who knows") }
			if _, err := l.AppendAsLeader(t.Context(), nil); !errors.Is(err, replog.ErrOutcomeUnknown) {
				t.Fatal(err)
			}
		}, false},
		"an entry that waits for its answer": {func(t *testing.T, l *Log, host *termLog) {
			host.append = func(ctx context.Context) (uint64, any, error) {
				<-l.failed // until the node closes
				return 0, nil, replog.ErrNotAppended
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if _, err := l.AppendAsLeader(ctx, nil); !errors.Is(err, replog.ErrOutcomeUnknown) {
				t.Fatal(err)
			}
		}, false},
		"another term": {func(_ *testing.T, _ *Log, host *termLog) { host.term.Store(8) }, false},
		"a snapshot that replaces the state": {func(t *testing.T, l *Log, _ *termLog) {
			var written bytes.Buffer
			if _, err := begunReplica(t, 1).Snapshot().WriteTo(&written); err != nil {
				t.Fatal(err)
			}
			if err := l.config.Replica.Restore(&written); err != nil {
				t.Fatal(err)
			}
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l, host := openLeader(t, begunReplica(t, 1), map[string]uint64{"b": 8, "c": 7, "d": 7})
				test.happens(t, l, host)
				before := host.barriers.Load()
				for range 3 {
					if _, err := l.ReadIndexAsLeader(t.Context(), replog.ReadRequester{}); err != nil {
						t.Fatal(err)
					}
				}
				if free := host.barriers.Load() == before; free != test.free {
					t.Errorf("without an entry: %v", free)
				}
			})
		})
	}
}

// A host that goes on waiting after it has lost the lead does not make the node wait.
func TestAnAppendEndsWithTheLead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l, host := openLeader(t, begunReplica(t, 1), nil)
		host.append = func(context.Context) (uint64, any, error) {
			<-l.failed // until the node closes
			return 0, nil, replog.ErrNotAppended
		}
		time.AfterFunc(time.Second, func() { host.leads("") })
		start := time.Now()
		if _, err := l.AppendAsLeader(t.Context(), nil); !errors.Is(err, replog.ErrOutcomeUnknown) {
			t.Error(err)
		}
		if took := time.Since(start); took > 2*time.Second {
			t.Errorf("it took %v", took)
		}
	})
}

// A follower may have applied an entry that the host has not answered yet. A refusal then needs a barrier first.
func TestARefusalWaitsForOpenEntries(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l, host := openLeader(t, begunReplica(t, 1), nil)
		before, missing := host.barriers.Load(), errors.New("the first command is missing")
		l.config.Stamp = func(command []byte) ([]byte, error) {
			if string(command) == "second" && host.barriers.Load() == before {
				return nil, missing
			}
			return command, nil
		}
		host.append = func(context.Context) (uint64, any, error) {
			time.Sleep(time.Second)
			return 2, fsm.Result{}, nil
		}
		if _, err := l.AppendAsLeader(t.Context(), []byte("second")); !errors.Is(err, missing) {
			t.Errorf("without an open entry: %v", err)
		}
		go l.AppendAsLeader(t.Context(), []byte("first"))
		synctest.Wait()
		if _, err := l.AppendAsLeader(t.Context(), []byte("second")); err != nil {
			t.Errorf("with an open entry: %v", err)
		}
	})
}
