package local

import (
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Errors that callers can test for with [errors.Is]. The errors of the replicated log are defined
// in package replog. The state machine rejects a command with an *fsm.Error, and a device reports a
// failure with an *hsm.Error.
var (
	// ErrSealed indicates that the node cannot operate yet, typically because it does not have its correct
	// seal secret, which decrypts its files, or the PIN of its device.
	ErrSealed = errors.New("node: sealed")

	// ErrNoCluster indicates that the node has neither created nor joined a cluster. A node that is
	// still starting may report it too.
	ErrNoCluster = errors.New("node: in no cluster yet: create one, or join one with a join token")

	// ErrHasCluster indicates that the node cannot create or join a cluster, because it is in one.
	ErrHasCluster = errors.New(
		"node: this node is already in a cluster: joining another requires an empty data directory")

	// ErrStale indicates that the node has been out of contact with a quorum for longer than the
	// policy allows, so that its state is too old to authorise key operations.
	ErrStale = errors.New("node: this node has had no contact with a quorum for longer than the policy allows")

	// ErrNoDKEK indicates that the cluster has no proven DKEK yet.
	ErrNoDKEK = errors.New("node: the cluster has no DKEK yet: its set-up is unfinished")

	// ErrNotHere indicates that an operation could be performed neither in this node's device nor by
	// forwarding it. It may still succeed if the caller sends it to another node.
	ErrNotHere = errors.New("node: no device that holds this key is available")

	// ErrForbidden indicates that the caller is unknown, or that its role does not allow the request.
	ErrForbidden = errors.New("node: not allowed")

	// ErrInUse indicates that the data directory is already open, typically in another process.
	ErrInUse = datadir.ErrInUse
)

// ErrStateNotLoaded indicates that the node's copy of the replicated state may be empty or incomplete,
// because no leader has confirmed it since the node started. The error therefore wraps [replog.ErrNoLeader].
var ErrStateNotLoaded = fmt.Errorf("node: no quorum has confirmed this node's state since it started: %w",
	replog.ErrNoLeader)

// ErrCatchingUp indicates that there is a leader, but that this node has not yet applied all the
// commands that were committed before it started.
var ErrCatchingUp = errors.New(
	"node: this node is still catching up with the cluster's state after starting: try again shortly")

// ErrBackupTooOld indicates that the host program, whose log holds the replicated state, was
// restored from a backup that predates the creation of the cluster.
var ErrBackupTooOld = errors.New(
	"the host program was restored from a backup that predates this cluster and has none of its keys: " +
		"restore a later backup (if the host program omits the keycustodian section from snapshots, fix that first)")

// ErrStarting indicates that the node is sealed because it is still starting. It wraps [ErrSealed].
var ErrStarting = fmt.Errorf("%w: it is starting", ErrSealed)

// ErrUnchanged indicates that no ceremony was opened, because the requested setting is already active.
var ErrUnchanged = errors.New("node: the requested setting is already in effect, so no ceremony was opened")

// ErrTooFewShares indicates that too few holders are available to reconstruct the DKEK.
var ErrTooFewShares = errors.New("too few shares")

// TooFewSharesError returns an error that wraps [ErrTooFewShares]. It states how many holders are
// available to supply a share, and how many are needed.
func TooFewSharesError(available, threshold int) error {
	return fmt.Errorf("node: %s available to supply a DKEK share, but the threshold is %d: %w",
		words.Count(available, "holder is", "holders are"), threshold, ErrTooFewShares)
}
