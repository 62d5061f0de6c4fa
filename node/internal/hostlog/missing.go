package hostlog

import (
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
)

// errFirstEntriesMissing indicates that the replica has applied entries, but not the one that created
// the cluster. That entry precedes all others, so it will not arrive later.
var errFirstEntriesMissing = &fsm.Error{Code: fsm.WrongState,
	Message: "this member has the custodians' entries, but not those with which their cluster began: " +
		"its host was restored from a snapshot of a build without custodians. " +
		"Upgrade the host on all members. Then remove this member from the host's log and add it again with an empty log of the host, " +
		"so that it gets everything from a member with the new build"}

// CheckFirstEntries returns an error if the replica cannot build the cluster's state from the log,
// because it has missed the first entries.
func CheckFirstEntries(r *Replica) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, ok := r.state.Machine.State().Cluster(); ok || r.applyErr != nil || r.state.Machine.AppliedIndex() == 0 {
		return nil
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
