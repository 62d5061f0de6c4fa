package node

import (
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Memory is a data folder in memory, for tests. It can be used again after the node was closed:
// a node opened with it then is the same node, started again. The zero value is empty.
type Memory struct {
	files datadir.Memory
	log   replog.MemoryStores
	// maxCommandVersion replaces fsm.CommandVersion in what the node reports, unless it is 0.
	maxCommandVersion uint64
}

// ReadUpTo makes the nodes that open m from now on report that they read commands up to this
// version, as an older build does. That holds their cluster at the version. 0 ends it.
func (m *Memory) ReadUpTo(version uint64) { m.maxCommandVersion = version }
