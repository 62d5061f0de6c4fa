package hostlog

import (
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
)

// errFirstEntriesMissing: every state begins with the entry that makes the cluster, and it cannot come later.
var errFirstEntriesMissing = &fsm.Error{Code: fsm.WrongState, Message: "this member has the custodians' entries, but not those with which their cluster began: " +
	"its host was restored from a snapshot of a build without custodians. " +
	"Upgrade the host on all members. Then remove this member from the host's log and add it again with an empty log of the host, " +
	"so that it gets everything from a member with the new build"}

// CheckFirstEntries returns an error if the replica can never get the state of the cluster, because it lacks
// the first entries.
func CheckFirstEntries(r *Replica) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, ok := r.state.Machine.State().Cluster(); ok || r.applyErr != nil || r.state.Machine.AppliedIndex() == 0 {
		return nil
	}
	return errFirstEntriesMissing
}

// IsServerMissing reports whether the host's log has no server with this name, as far as this member knows.
// A server that the host cannot name may be the one, and a log that is not attached says nothing.
func (l *Log) IsServerMissing(name string) bool {
	members := l.Members()
	return len(members) > 0 && !slices.ContainsFunc(members, func(m HostMember) bool { return m.Name == name || m.Name == "" })
}
