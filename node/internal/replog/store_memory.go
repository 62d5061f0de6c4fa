package replog

import (
	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/api"
)

// MemoryStores are Raft's stores in memory.
type MemoryStores struct {
	Log       logAndStableStore
	Snapshots raft.SnapshotStore
	DiskSpace func() *api.Disk // the space for snapshots; nil: there is always enough
}

// logAndStableStore is one store for the log and for the other values that Raft keeps, such as its vote.
type logAndStableStore interface {
	raft.LogStore
	raft.StableStore
}

// Init returns the stores as they were left, or empty ones.
func (m *MemoryStores) Init() *MemoryStores {
	if m.Log == nil {
		m.Log, m.Snapshots = raft.NewInmemStore(), raft.NewInmemSnapshotStore()
	}
	return m
}
