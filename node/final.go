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
	var rolledBack *members.RolledBackError
	var behind *replog.BehindMarkError
	var foreign *replog.ForeignLogError
	var damaged *replog.DamagedLogError
	return errors.Is(err, replog.ErrRemoved) || errors.Is(err, replog.ErrRestoreAbandoned) ||
		errors.Is(err, recovery.ErrSplitBrain) ||
		errors.As(err, &rolledBack) || errors.As(err, &behind) || errors.As(err, &foreign) || errors.As(err, &damaged)
}
