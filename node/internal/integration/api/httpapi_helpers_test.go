package api_test

import (
	"sync/atomic"
	"syscall"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// tightDisk is the store of a log on a disk that can be full. It can still overwrite a
// term, which takes no new space.
type tightDisk struct {
	*raft.InmemStore
	full atomic.Bool
}

func (d *tightDisk) StoreLog(entry *raft.Log) error { return d.StoreLogs([]*raft.Log{entry}) }

func (d *tightDisk) StoreLogs(entries []*raft.Log) error {
	if d.full.Load() {
		return syscall.ENOSPC
	}
	return d.InmemStore.StoreLogs(entries)
}

// onTightDisk moves the log of an unused folder to a disk that can be full. It returns the
// function that fills the disk or makes room.
func onTightDisk(m *node.Memory) (fill func(bool)) {
	disk := &tightDisk{InmemStore: clustertest.LogOf(m).Log.(*raft.InmemStore)}
	clustertest.LogOf(m).Log = disk
	return disk.full.Store
}
