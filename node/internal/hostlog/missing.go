package hostlog

import (
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
)

// errFirstEntriesMissing indicates that the replica has applied entries, but not the one that created
// the cluster. That entry precedes all others, so it will not arrive later.
//
// This can happen while a host program is upgraded to a build that embeds nodes (its custodians). A server
// with the old build writes snapshots without the custodians' state. An upgraded server that restores such
// a snapshot receives only the entries that follow it.
var errFirstEntriesMissing = &fsm.Error{Code: fsm.WrongState,
	Message: "this member is missing the log entries that created the cluster, " +
		"because its host program restored a snapshot of a build without keycustodian. " +
		"Upgrade the host program on all members. Then remove this member from the host's Raft cluster and " +
		"add it again with an empty Raft log, so that it receives the full state from an upgraded member"}

// CheckFirstEntries returns an error if the replica cannot build the cluster's state from the log,
// because it has missed the first entries.
func CheckFirstEntries(r *Replica) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, ok := r.state.Machine.State().Cluster(); ok {
		return nil
	}
	if r.applyErr != nil {
		return nil // the first entry may have arrived, but could not be applied
	}
	if r.state.Machine.AppliedIndex() == 0 {
		return nil // the first entry may still arrive
	}
	return errFirstEntriesMissing
}

// IsServerMissing reports whether, as far as this member knows, the host has no server with the given
// name. It returns false if the log is not attached yet. It also returns false if any server has no
// name, because that server may be the one in question.
func (l *Log) IsServerMissing(name string) bool {
	members := l.Members()
	return len(members) > 0 &&
		!slices.ContainsFunc(members, func(m HostMember) bool { return m.Name == name || m.Name == "" })
}
