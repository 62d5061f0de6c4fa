package hostlog

import (
	"context"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/state"
)

// DataKeys is a table of wrapped data keys that the host replicates in the same log as the nodes' commands. The data
// keys encrypt the host's values, which are lost if the key version that wraps their data key is destroyed. Package
// raftfsm implements the interface.
type DataKeys interface {
	// SetState passes the nodes' replicated state to the table. [Replica.Attach] calls it.
	SetState(*state.State)
	// KeyName returns the name of the cluster's key that wraps the data keys.
	KeyName() string
	// CountByVersion returns how many data keys each version of that key wraps, as far as this server has applied
	// the log. It omits the versions that wrap none.
	CountByVersion() map[uint64]int
	// Freeze waits until the table reflects every entry in the log, and then calls f. This server changes no data
	// key until f has returned. Freeze fails unless this server is the leader.
	Freeze(ctx context.Context, f func() error) error
}

// OnRaftWithDataKeys is like [OnRaft], for a log that also replicates keys.
func OnRaftWithDataKeys(r *raft.Raft, options RaftOptions, keys DataKeys) HostLog {
	host := OnRaft(r, options).(*raftHost)
	host.dataKeys = keys
	return host
}

// DataKeysOf returns the data keys in log, and false if the nodes know of none. log may be nil.
func DataKeysOf(log HostLog) (DataKeys, bool) {
	host, ok := log.(*raftHost)
	if !ok || host.dataKeys == nil {
		return nil, false
	}
	return host.dataKeys, true
}
