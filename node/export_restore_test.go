package node

import (
	"errors"
	"math"
	"path/filepath"
	"testing"

	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// LoseLog removes the log and snapshots of an unused folder.
func (m *Memory) LoseLog() { m.log = replog.MemoryStores{} }

// KnownForTest returns the highest log entry that a stopped node knows about.
func (s *Stopped) KnownForTest() (uint64, error) {
	had, err := s.inside.Had()
	return had.Index, err
}

// Get returns the content of a file in a folder.
func (m *Memory) Get(t *testing.T, name string) []byte {
	t.Helper()
	content, err := m.files.Read(name)
	if err != nil {
		t.Fatal(err)
	}
	return content
}

// Put writes a file into an unused folder.
func (m *Memory) Put(name string, content []byte) { m.files.Write(name, content) }

// Forget removes a file from an unused folder.
func (m *Memory) Forget(name string) { m.files.Remove(name) }

// ForgeNumbers writes the highest possible number into the records of an unused folder
// that say how far the node and the others have come.
func ForgeNumbers(t *testing.T, dir string) {
	t.Helper()
	err := (&replog.StoppedLog{Dir: filepath.Join(dir, "raft")}).SetAppliedIndex(replog.Position{Incarnation: math.MaxUint64, Index: math.MaxUint64})
	peers, openErr := members.OpenPeerIndexes(datadir.Folder(dir))
	for id := range peers.All() {
		peers.Note(raft.ServerID(id), math.MaxUint64)
	}
	if err := errors.Join(err, openErr, peers.Write()); err != nil {
		t.Fatal(err)
	}
	store, err := raftboltdb.NewBoltStore(filepath.Join(dir, "raft", "log.db"))
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(store.SetUint64([]byte("CurrentTerm"), math.MaxUint64), store.Close()); err != nil {
		t.Fatal(err)
	}
}
