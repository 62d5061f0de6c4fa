package hostlog

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"errors"
	"log/slog"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// scriptedLog is a host's log that does what a test says.
type scriptedLog struct {
	mu      sync.Mutex
	leader  string
	changed wait.Signal
	barrier func(context.Context) error
	last    func() uint64
}

func (s *scriptedLog) leads(name string) {
	s.mu.Lock()
	s.leader = name
	s.mu.Unlock()
	s.changed.Broadcast()
}

func (s *scriptedLog) Leader() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.leader
}

func (s *scriptedLog) Append(context.Context, []byte) (uint64, any, error) {
	return 0, nil, errors.New("not in this test")
}
func (s *scriptedLog) Barrier(ctx context.Context) error { return s.barrier(ctx) }
func (s *scriptedLog) Members() []HostMember             { return nil }
func (s *scriptedLog) Changed() <-chan struct{}          { return s.changed.Next() }
func (s *scriptedLog) LastIndex() uint64                 { return s.last() }

// initEntry returns the entry with which a cluster begins.
func initEntry(t testing.TB) []byte {
	t.Helper()
	public := func(seed byte) []byte {
		der, err := x509.MarshalPKIXPublicKey(ed25519.NewKeyFromSeed(bytes.Repeat([]byte{seed}, ed25519.SeedSize)).Public())
		if err != nil {
			t.Fatal(err)
		}
		return der
	}
	member, id := public(1), dkek.NodeID{1}
	entry, err := fsm.Encode(fsm.Command{
		Header: fsm.Header{Request: fsm.RequestID{1}, Time: 1, Actor: fsm.Actor{Who: fsm.FingerprintOf(member), Node: id}},
		Body: &fsm.Init{
			Cluster: testCluster, Name: "c", Approvals: 1, Hosted: true, Operators: []fsm.Operator{{Name: "anna", Public: public(2)}},
			Member: fsm.NewMember{ID: id, Name: "a", Public: member, Addr: "a:7400", ReadsTo: fsm.CommandVersion},
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	return entry
}

// begunReplica returns a replica in which a cluster began at entry 1 and nothing else happened up
// to last.
func begunReplica(t testing.TB, last uint64) *Replica {
	t.Helper()
	r := NewReplica()
	if result, ok := r.Apply(1, initEntry(t)).(fsm.Result); !ok || result.Err != nil {
		t.Fatalf("init: %v", result.Err)
	}
	for i := uint64(2); i <= last; i++ {
		r.Apply(i, nil)
	}
	return r
}

func openScripted(t testing.TB, r *Replica, log *scriptedLog) *Log {
	t.Helper()
	if log.barrier == nil {
		log.barrier = func(context.Context) error { return nil }
	}
	if log.last == nil {
		log.last = func() uint64 { return 0 }
	}
	r.Attach(log)
	l, err := Open(Config{
		Cluster: testCluster,
		ID:      "a", Name: "a", Replica: r, AppliedFile: &replog.AppliedIndexFile{}, Files: &datadir.Memory{}, Logger: slog.New(slog.DiscardHandler),
		MemberByName: func(name string) (replog.Peer, bool) { return replog.Peer{ID: name}, true }, Fatal: func(error) {},
		NameInState: func() string { return "a" },
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close(context.Background()) })
	return l
}

// A member that lost the leadership and has it again may lack what was acknowledged in between.
func TestALeadThatWasLostAndFoundIsSettledAnew(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		log, free := &scriptedLog{leader: "a"}, make(chan struct{})
		close(free)
		log.barrier = func(ctx context.Context) error {
			log.mu.Lock()
			free := free
			log.mu.Unlock()
			select {
			case <-free:
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		}
		l := openScripted(t, begunReplica(t, 1), log)
		synctest.Wait()
		if !l.IsLeader() {
			t.Fatal("it does not lead")
		}
		log.mu.Lock()
		free = make(chan struct{})
		log.mu.Unlock()
		log.leads("b")
		log.leads("a") // before follow has noticed
		if l.IsLeader() {
			t.Error("it leads before it has caught up with the other leader")
		}
		synctest.Wait()
		if l.IsLeader() {
			t.Error("it leads before the barrier")
		}
		log.mu.Lock()
		close(free)
		log.mu.Unlock()
		synctest.Wait()
		if !l.IsLeader() {
			t.Error("it does not lead again")
		}
	})
}

// A barrier that ends after an entry that was not applied proves nothing about the state.
func TestNoReadIndexBehindAnEntryThatIsNotApplied(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r, log := begunReplica(t, 2), &scriptedLog{leader: "b"}
		l := openScripted(t, r, log)
		log.barrier = func(context.Context) error {
			r.Apply(2, nil) // an index cannot be applied twice
			return nil
		}
		log.leads("a")
		if index, err := l.ReadIndexAsLeader(t.Context(), replog.ReadRequester{}); err == nil {
			t.Errorf("the state has everything up to %d, says a member that applied less", index)
		}
	})
}

// A section may begin with an older state, followed by the later entries. That older state must
// never be visible, and must not count as one that was put back.
func TestASectionIsRestoredAtOnce(t *testing.T) {
	t.Parallel()
	const early, last = 2, 20_000
	old, r := begunReplica(t, early), begunReplica(t, last)
	s := section{state: old.state.Machine.Snapshot()}
	for i := uint64(early + 1); i <= last; i++ {
		s.missed = append(s.missed, missedEntry{index: i})
	}
	var written bytes.Buffer
	if _, err := s.WriteTo(&written); err != nil {
		t.Fatal(err)
	}
	l := openScripted(t, r, &scriptedLog{})
	done := make(chan error, 1)
	go func() { done <- r.Restore(&written) }()
	for {
		if err := l.checkNotRolledBack(); err != nil {
			t.Fatalf("within a restore: %v", err)
		}
		select {
		case err := <-done:
			if index := r.state.AppliedIndex(); err != nil || index != last {
				t.Errorf("restored up to %d: %v", index, err)
			}
			return
		default:
		}
	}
}

// A host that gave an entry twice has stopped its custodian. A snapshot from another member
// repairs that, and the host never waits for it.
func TestASnapshotHealsAReplicaThatStopped(t *testing.T) {
	t.Parallel()
	var written bytes.Buffer
	if _, err := begunReplica(t, 9).Snapshot().WriteTo(&written); err != nil {
		t.Fatal(err)
	}
	r := begunReplica(t, 5)
	r.Apply(5, nil)
	if err := r.Restore(&written); err != nil {
		t.Fatalf("the host cannot go on: %v", err)
	}
	if result, ok := r.Apply(10, nil).(fsm.Result); !ok || result.Index != 10 {
		t.Errorf("the next entry: %v", result)
	}
	openScripted(t, r, &scriptedLog{})
}

// A host may ask its own state machine where its log ends, so Attach must not block Apply.
func TestAttachWaitsForNobody(t *testing.T) {
	t.Parallel()
	r := begunReplica(t, 1)
	r.Attach(&scriptedLog{last: func() uint64 { r.Apply(2, nil); return 2 }})
}

// A host may write one snapshot several times, also if it holds a state that this build cannot
// read and keeps for a later one.
func TestASnapshotCanBeWrittenTwice(t *testing.T) {
	t.Parallel()
	for name, replica := range map[string]*Replica{
		"state":                    begunReplica(t, 3),
		"state of a later version": {unusableState: []byte("a state of a later version"), applyErr: fsm.ErrUnknownKind},
	} {
		snapshot := replica.Snapshot()
		var first, second bytes.Buffer
		for _, out := range []*bytes.Buffer{&first, &second} {
			if _, err := snapshot.WriteTo(out); err != nil {
				t.Fatal(err)
			}
		}
		if !bytes.Equal(first.Bytes(), second.Bytes()) {
			t.Errorf("%s: %d bytes were written first, and %d then", name, first.Len(), second.Len())
		}
	}
}

// New entries can take the state beyond its former index before the node next looks at it.
func TestARestoreIsNoticedAfterNewEntries(t *testing.T) {
	var older bytes.Buffer
	if _, err := begunReplica(t, 2).Snapshot().WriteTo(&older); err != nil {
		t.Fatal(err)
	}
	r := begunReplica(t, 5)
	l := openScripted(t, r, &scriptedLog{})
	if err := r.Restore(&older); err != nil {
		t.Fatal(err)
	}
	r.Apply(9, nil)
	if err := l.checkNotRolledBack(); !errors.Is(err, replog.ErrHostRestored) {
		t.Errorf("entries 3 to 5 are gone: %v", err)
	}
}

// testCluster is the cluster of the replicas and logs in these tests.
var testCluster = dkek.ClusterID{1}
