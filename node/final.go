package node

import (
	"errors"
	"syscall"

	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Final reports whether an error from [Open] is permanent, so that retrying with the same data directory cannot
// succeed. This is the case if the node was removed from its cluster, or if its log is damaged, belongs to another
// node, was rolled back, or was restored or recovered while the other members continued. A program that restarts
// nodes automatically should leave such a node to an administrator.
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
	var rolledBack *members.RolledBackError // another member knows that the log was once longer
	var truncated *replog.BehindMarkError   // this node has applied entries that are no longer in its log
	if errors.As(err, &rolledBack) || errors.As(err, &truncated) {
		return true
	}
	var foreign *replog.ForeignLogError
	var damaged *replog.DamagedLogError
	return errors.As(err, &foreign) || errors.As(err, &damaged)
}
