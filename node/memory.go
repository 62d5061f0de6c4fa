package node

import (
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Memory is an in-memory data directory for tests. Closing a node and opening another with the same Memory restarts
// the same node. The zero value is an empty directory.
type Memory struct {
	files datadir.Memory
	log   replog.MemoryStores
	// maxCommandVersion, if not zero, is the version that the node reports instead of fsm.CommandVersion.
	maxCommandVersion uint64
}

// ReadUpTo simulates an older build. Nodes that are later opened with m report version as the highest command
// version that they support, which prevents their cluster from upgrading beyond it. Zero removes the limit.
func (m *Memory) ReadUpTo(version uint64) { m.maxCommandVersion = version }
