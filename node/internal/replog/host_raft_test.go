package replog

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// crashingStableStore fails every write after a number of writes.
type crashingStableStore struct {
	*raft.InmemStore
	writesLeft int
}

func (s *crashingStableStore) write(write func() error) error {
	if s.writesLeft--; s.writesLeft < 0 {
		return errors.New("crashed")
	}
	return write()
}

func (s *crashingStableStore) Set(key, value []byte) error {
	return s.write(func() error { return s.InmemStore.Set(key, value) })
}

func (s *crashingStableStore) SetUint64(key []byte, value uint64) error {
	return s.write(func() error { return s.InmemStore.SetUint64(key, value) })
}

// After a crash in the second vote, the first candidate must not appear to have the second term's vote.
func TestACrashGivesNoVoteToThePreviousCandidate(t *testing.T) {
	for writes, want := range map[int]string{2: "first in 1", 3: "second in 1", 4: "second in 2"} {
		disk := &crashingStableStore{raft.NewInmemStore(), writes}
		store := &orderedVoteStore{StableStore: disk}
		for i, candidate := range []string{"first", "second"} { // in Raft's order
			if store.SetUint64([]byte("LastVoteTerm"), uint64(i+1)) == nil {
				store.Set([]byte("LastVoteCand"), []byte(candidate))
			}
		}
		term, _ := disk.GetUint64([]byte("LastVoteTerm"))
		candidate, _ := disk.Get([]byte("LastVoteCand"))
		if got := fmt.Sprintf("%s in %d", candidate, term); got != want {
			t.Errorf("after %d writes the vote is for %s, want %s", writes, got, want)
		}
	}
}

// spiedHost is the stable store and the transport of a host, and records how Raft uses them.
type spiedHost struct {
	*raft.InmemStore
	*raft.InmemTransport
	voteWrites        []string
	pipelined, closed atomic.Bool
}

func (h *spiedHost) Set(key, value []byte) error {
	h.voteWrites = append(h.voteWrites, string(key))
	return h.InmemStore.Set(key, value)
}

func (h *spiedHost) SetUint64(key []byte, value uint64) error {
	if string(key) == keyVoteTerm {
		h.voteWrites = append(h.voteWrites, string(key))
	}
	return h.InmemStore.SetUint64(key, value)
}

func (h *spiedHost) AppendEntriesPipeline(id raft.ServerID, to raft.ServerAddress) (raft.AppendPipeline, error) {
	h.pipelined.Store(true)
	return h.InmemTransport.AppendEntriesPipeline(id, to)
}

func (h *spiedHost) Close() error {
	h.closed.Store(true)
	return nil
}

// The leader removes itself at the end, so that its Raft does not close the transport. The bubble fails if that
// leaves the guard's goroutine behind.
func TestAHostsRaftHasThePrecautions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		check := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		start := func(name string, config *raft.Config) (*spiedHost, *raft.Raft, error) {
			_, transport := raft.NewInmemTransport(raft.ServerAddress(name))
			h := &spiedHost{InmemStore: raft.NewInmemStore(), InmemTransport: transport}
			config.LocalID, config.LogLevel = raft.ServerID(name), "OFF"
			r, err := NewHostRaft(config, &raft.MockFSM{}, h, h, raft.NewInmemSnapshotStore(), h)
			return h, r, err
		}
		config := raft.DefaultConfig()
		a, leader, err := start("a", config)
		check(err)
		b, follower, err := start("b", raft.DefaultConfig())
		check(err)
		a.Connect("b", b.InmemTransport)
		b.Connect("a", a.InmemTransport)
		check(leader.BootstrapCluster(raft.Configuration{Servers: []raft.Server{{ID: "a", Address: "a"}}}).Error())
		<-leader.LeaderCh()
		check(leader.AddVoter("b", "b", 0, 0).Error())
		time.Sleep(time.Second)

		entry := leader.Apply([]byte("entry"), 0)
		check(entry.Error())
		time.Sleep(2*maxHostCommitTimeout + time.Millisecond)
		if follower.CommitIndex() < entry.Index() {
			t.Error("the follower has not learnt of the commit")
		}
		if config.CommitTimeout != raft.DefaultConfig().CommitTimeout {
			t.Error("the caller's configuration was modified")
		}
		if a.pipelined.Load() {
			t.Error("the leader requested a pipeline")
		}
		if want := []string{keyVoteCandidate, keyVoteTerm}; !slices.Equal(a.voteWrites, want) {
			t.Errorf("the vote was written as %q, want %q", a.voteWrites, want)
		}

		check(leader.RemoveServer("a", 0, 0).Error())
		check(follower.Shutdown().Error())
		if !b.closed.Load() {
			t.Error("Shutdown did not close the transport")
		}
		config.NoSnapshotRestoreOnStart = true
		if _, _, err := start("c", config); err == nil {
			t.Error("NoSnapshotRestoreOnStart was accepted")
		}
		time.Sleep(time.Minute) // pending requests time out
	})
}
