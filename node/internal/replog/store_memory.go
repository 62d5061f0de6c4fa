package replog

import (
	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/api"
)

// MemoryStores holds Raft's stores in memory instead of on disk, for tests. A test can simulate a
// restart by opening a log again with the same MemoryStores. The zero value represents an empty disk.
type MemoryStores struct {
	Log       logAndStableStore
	Snapshots raft.SnapshotStore
	Mark      *AppliedIndexFile

	// DiskSpace returns the size and free space of the simulated disk, which are checked when a
	// snapshot is written. If DiskSpace is nil, space is unlimited.
	DiskSpace func() *api.Disk
}

// A logAndStableStore stores both Raft's log entries and its other persistent values, such as the
// current term and vote.
type logAndStableStore interface {
	raft.LogStore
	raft.StableStore
}

// Init creates empty stores in m if m.Log is nil, and an empty mark if m.Mark is nil. It returns m.
func (m *MemoryStores) Init() *MemoryStores {
	if m.Log == nil {
		m.Log, m.Snapshots = raft.NewInmemStore(), raft.NewInmemSnapshotStore()
	}
	if m.Mark == nil {
		m.Mark = new(AppliedIndexFile)
	}
	return m
}
