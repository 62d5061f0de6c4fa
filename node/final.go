package node

import (
	"errors"
	"syscall"

	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Final reports whether [Open] refused a data folder for a reason that another try does
// not change: the node was removed, or its log is damaged, belongs to another node, is older than what
// the node had, or was restored or recovered while the others continued. A program that starts
// nodes automatically should leave such a node to a person.
func Final(err error) bool {
	var errno syscall.Errno // an error of the system may be temporary: a disk may work again
	var rolledBack *members.RolledBackError
	var behind *replog.BehindMarkError
	var foreign *replog.ForeignLogError
	var damaged *replog.DamagedLogError
	return !errors.As(err, &errno) && (errors.Is(err, replog.ErrRemoved) || errors.Is(err, replog.ErrRestoreAbandoned) ||
		errors.Is(err, recovery.ErrSplitBrain) ||
		errors.As(err, &rolledBack) || errors.As(err, &behind) || errors.As(err, &foreign) || errors.As(err, &damaged))
}
