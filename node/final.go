package node

import (
	"errors"
	"syscall"

	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Final reports whether an error from [Open] is permanent, so that retrying with the same data directory cannot
// succeed. This is the case if the node was removed from its cluster, if its data directory was rolled back, if
// its host program has another cluster's state, or if it was restored while the other members continued. A program
// that restarts nodes automatically should leave such a node to an administrator.
func Final(err error) bool {
	var errno syscall.Errno
	if errors.As(err, &errno) {
		return false // a system error may be temporary: a disk, for example, can recover
	}
	if errors.Is(err, replog.ErrRemoved) {
		return true
	}
	if errors.Is(err, replog.ErrRestoreAbandoned) || errors.Is(err, recovery.ErrSplitBrain) {
		return true // other members continued without this node's restore or recovery
	}
	_, isRolledBack := errors.AsType[*members.RolledBackError](err) // another member knows that the log was once longer
	return isRolledBack || replog.IsUnusable(err)
}
