package local

import (
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Errors that a caller of this package can act on, tested with errors.Is. The log's own errors
// are in log.go of package replog. The replicated state refuses with a *fsm.Error, a device
// with an *hsm.Error.
var (
	// ErrSealed: the node lacks its seal secret or PIN; it answers health and
	// status and nothing else.
	ErrSealed = errors.New("node: sealed")
	// ErrNoCluster: the node is in no cluster yet.
	ErrNoCluster = errors.New("node: in no cluster yet: init one, or join one by token")
	// ErrHasCluster: the node is in a cluster already.
	ErrHasCluster = errors.New("node: in a cluster already: a node joins another one only with an empty data folder")
	// ErrStale: no contact to a quorum for longer than the policy allows.
	ErrStale = errors.New("node: no contact to a quorum for longer than the policy allows")
	// ErrNoDKEK: the cluster has no proven DKEK yet.
	ErrNoDKEK = errors.New("node: the cluster has no DKEK yet: run dkek create, or dkek import for existing keys")
	// ErrNotHere: the key cannot be used on this node and no other was reached.
	ErrNotHere = errors.New("node: no device that holds this key was reached")
	// ErrForbidden: the caller's role does not allow this.
	ErrForbidden = errors.New("node: not allowed")
	// ErrInUse: another process has the data folder open.
	ErrInUse = datadir.ErrInUse
)

// ErrStateNotLoaded: a member that has just started reads its log only once a leader
// has told it how much of it is committed. Until then its state is empty.
var ErrStateNotLoaded = fmt.Errorf("node: this node has read nothing of its cluster's state since it started: %w", replog.ErrNoLeader)

// ErrCatchingUp: there is a leader, but this node does not have all of the cluster's state yet.
var ErrCatchingUp = errors.New("node: this node has not read all of its cluster's state since it started: wait, it does so by itself")

// ErrBackupTooOld: the program around this node was restored to a state without a cluster.
var ErrBackupTooOld = errors.New("the host was restored from a backup from before the custodians had a cluster, which has none of their keys: " +
	"restore a later backup (unless the host left the custodians' section out of a snapshot: correct that first)")

// ErrStarting: the node has not read its identity yet.
var ErrStarting = fmt.Errorf("%w: it is starting", ErrSealed)

// ErrUnchanged: no ceremony was opened, because it would set what is already in force.
var ErrUnchanged = errors.New("node: this is already in force, so no ceremony was opened")

// ErrTooFewShares: the holders that can be reached are too few to put the DKEK together.
var ErrTooFewShares = errors.New("too few shares")

// TooFewSharesError returns the error, matching [ErrTooFewShares], for fewer reachable holders than the threshold.
func TooFewSharesError(able, threshold int) error {
	return fmt.Errorf("node: %s reached that can give a share, and it takes %d: %w", words.Count(able, "holder was", "holders were"), threshold, ErrTooFewShares)
}
