package hostlog

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// leaderAt is another member that leads, and whose state has come to an index.
type leaderAt struct {
	replog.PeerClient
	index uint64
}

func (l *leaderAt) ReadIndex(context.Context, replog.Peer, uint64) (uint64, error) {
	return l.index, nil
}

func openFollower(t *testing.T, r *Replica, leader *leaderAt, files datadir.Files) *Log {
	t.Helper()
	l, err := Open(Config{
		Cluster: testCluster,
		ID:      "a", Name: "a", Replica: r, AppliedFile: &replog.AppliedIndexFile{}, Files: files, Logger: slog.New(slog.DiscardHandler), Peers: leader,
		MemberByName: func(name string) (replog.Peer, bool) { return replog.Peer{ID: name}, true }, Fatal: func(error) {},
		NameInState: func() string { return "a" },
	})
	if err != nil {
		t.Fatal(err)
	}
	return l
}

// The leader's host was restored from a backup, and this member does not have the restored state yet.
// It has applied more than the leader, and must not take its state for the newest one.
func TestAMemberThatLagsBehindARestore(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r, leader := begunReplica(t, 9), &leaderAt{index: 9}
		r.Attach(&scriptedLog{leader: "b", last: func() uint64 { return 0 }})
		l := openFollower(t, r, leader, &datadir.Memory{})
		defer l.Close(t.Context())
		if _, err := l.ReadBarrier(t.Context()); err != nil {
			t.Fatalf("before: %v", err)
		}
		leader.index = 5
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if index, err := l.ReadBarrier(ctx); !errors.Is(err, replog.ErrNoLeader) {
			t.Errorf("the state of entry 9 is as new as entry %d: %v", index, err)
		}
		time.AfterFunc(time.Second, func() {
			var backup bytes.Buffer
			if _, err := begunReplica(t, 5).Snapshot().WriteTo(&backup); err != nil {
				t.Error(err)
			}
			if err := r.Restore(&backup); err != nil {
				t.Error(err)
			}
		})
		var back *HostRestoredError
		if _, err := l.ReadBarrier(t.Context()); !errors.As(err, &back) || back.Had != 9 || r.state.Machine.AppliedIndex() != 5 {
			t.Errorf("when it has the restored state: %v", err)
		}
	})
}

// The node starts with the file, and without a majority. The log that it cannot read may have a new incarnation.
func TestOnlyTheNewestStateShowsThatTheHostIsStillPutBack(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r, host, files := begunReplica(t, 5), &scriptedLog{last: func() uint64 { return 0 }}, &datadir.Memory{}
		if err := files.Write(rollbackFile, replog.EncodePosition(replog.Position{Incarnation: 1, Index: 9})); err != nil {
			t.Fatal(err)
		}
		r.Attach(host)
		l := openFollower(t, r, &leaderAt{index: 5}, files)
		defer l.Close(t.Context())
		_, err := l.Propose(t.Context(), initEntry(t))
		if errors.Is(err, replog.ErrHostRestored) || !errors.Is(err, replog.ErrNotAppended) || !errors.Is(err, replog.ErrNoLeader) {
			t.Errorf("without a leader: %v", err)
		}
		if err := l.StateErr(); errors.Is(err, replog.ErrHostRestored) {
			t.Errorf("the state without a leader: %v", err)
		}
		host.leads("b")
		if _, err := l.Propose(t.Context(), initEntry(t)); !errors.Is(err, replog.ErrHostRestored) || !errors.Is(l.StateErr(), replog.ErrHostRestored) {
			t.Errorf("with the newest state: %v", err)
		}
		host.leads("")
		if _, err := l.Propose(t.Context(), initEntry(t)); errors.Is(err, replog.ErrHostRestored) || !errors.Is(err, replog.ErrNoLeader) {
			t.Errorf("cut off from the others, which may have gone on: %v", err)
		}
	})
}

// Nothing was checked between the beginning of incarnation 2 and the next restore.
func TestARestoreRightAfterANewIncarnation(t *testing.T) {
	t.Parallel()
	p, backup := &rollbackDetector{files: &datadir.Memory{}}, replog.Position{Incarnation: 1, Index: 5}
	for _, had := range []replog.Position{{Incarnation: 1, Index: 9}, {Incarnation: 2, Index: 12}} {
		back, ok := errors.AsType[*HostRestoredError](p.check(backup, had, had))
		if !ok || back.incarnation != had.Incarnation {
			t.Errorf("put back from %v: %v", had, back)
		}
	}
}
