package main

import (
	"errors"
	"fmt"
	"os"
	"testing"

	"github.com/hashicorp/raft"
)

// A pipeline of hashicorp/raft can deadlock after a follower has refused an entry.
func TestRaftGetsNoPipeline(t *testing.T) {
	transport, err := listen("127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer transport.Close()
	if _, err := transport.AppendEntriesPipeline("itself", transport.LocalAddr()); !errors.Is(err, raft.ErrPipelineReplicationNotSupported) {
		t.Errorf("a pipeline: %v", err)
	}
}

// A peer's message that comes before the bootstrap leaves a term, and no entry.
func TestALogWithOnlyATermStarts(t *testing.T) {
	c := config{dir: t.TempDir(), name: "a", peers: map[string]string{"a": fmt.Sprintf("127.%d.%d.1", 1+os.Getpid()%250, byte(networks.Add(1)))}}
	for range 2 {
		log, err := openLog(c, newTable())
		if err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(log.raft.Shutdown().Error(), log.store.DeleteRange(0, 100)); err != nil {
			t.Error(err)
		}
		log.close()
	}
}

// crashingStore fails every write after a number of writes.
type crashingStore struct {
	*raft.InmemStore
	writesLeft int
}

func (s *crashingStore) write(write func() error) error {
	if s.writesLeft--; s.writesLeft < 0 {
		return errors.New("crashed")
	}
	return write()
}

func (s *crashingStore) Set(key, value []byte) error {
	return s.write(func() error { return s.InmemStore.Set(key, value) })
}

func (s *crashingStore) SetUint64(key []byte, value uint64) error {
	return s.write(func() error { return s.InmemStore.SetUint64(key, value) })
}

// After a crash in the second vote, the first candidate must not appear to have the second term's vote.
func TestACrashGivesNoVoteToThePreviousCandidate(t *testing.T) {
	for writes, want := range map[int]string{2: "first in 1", 3: "second in 1", 4: "second in 2"} {
		disk := &crashingStore{raft.NewInmemStore(), writes}
		store := &voteStore{StableStore: disk}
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
