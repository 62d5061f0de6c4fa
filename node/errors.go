package node

import (
	"errors"

	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/httpapi"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
)

// Errors on which a caller of this package can act. Test them with errors.Is. The errors
// of the log are in logerrors.go. A refusal by the replicated state is a *fsm.Error, and
// one by a device an *hsm.Error.
var (
	// ErrConfig: a field of [Config] is missing or invalid.
	ErrConfig = errors.New("node: config")
	// ErrSealed: the node lacks its seal secret or PIN. It answers only health and status.
	ErrSealed = local.ErrSealed
	// ErrNoCluster: the node is not in a cluster yet.
	ErrNoCluster = local.ErrNoCluster
	// ErrHasCluster: the node is already in a cluster.
	ErrHasCluster = local.ErrHasCluster
	// ErrStale: the node has had no contact to a quorum for longer than the policy allows.
	ErrStale = local.ErrStale
	// ErrNoDKEK: the cluster has no proven DKEK yet.
	ErrNoDKEK = local.ErrNoDKEK
	// ErrRebuilding: no key is used or generated until the operators have finished the cluster's rebuild.
	ErrRebuilding = local.ErrRebuilding
	// ErrUnchanged: no ceremony was opened, because of [CeremonyOptions.IfChanged].
	ErrUnchanged = local.ErrUnchanged
	// ErrNotHere: the key cannot be used on this node, and no other node was reached.
	ErrNotHere = local.ErrNotHere
	// ErrForbidden: the caller's role does not allow this.
	ErrForbidden = local.ErrForbidden
	// ErrInUse: another process has the data folder open.
	ErrInUse = local.ErrInUse
	// ErrLost: the ceremony needs a key or a dealt secret that was only in the memory of
	// a process that ended.
	ErrLost = ceremony.ErrLost
)

// Errors of devices, in addition to those of package hsm.
var (
	// ErrForeignDKEK: the device holds the DKEK of another cluster.
	ErrForeignDKEK = device.ErrForeignDKEK
	// ErrRekey: the DKEK is being replaced, and this node's device cannot make or load the key now. Try again,
	// or at another node.
	ErrRekey = device.ErrRekey
	// ErrDeviceBlank: the device holds no DKEK yet.
	ErrDeviceBlank = device.ErrDeviceBlank
	// ErrPINRejected: the device rejected this same PIN before. It was not sent again.
	ErrPINRejected = device.ErrPINRejected
	// ErrLastTry: one more wrong PIN would block the device, so the PIN was not sent.
	ErrLastTry = device.ErrPINLastTry
	// ErrNoPIN: the device needs a PIN, and the node has none.
	ErrNoPIN = device.ErrNoPIN
	// ErrPINDerived: the PIN is derived from the secret that seals the device, so no
	// other PIN was set.
	ErrPINDerived = device.ErrPINDerived
)

// Errors with more details, found with errors.As.
type (
	// OutcomeUnknownError says that a key may exist, or may still become durable. Repeat
	// the same request under its Request ID until it is answered. If nobody does, the key
	// ends up either complete or abandoned. Cause says why the outcome is unknown.
	OutcomeUnknownError = keys.OutcomeUnknownError
	// RolledBackError refuses to start a node whose data folder was put back to an earlier state.
	RolledBackError = members.RolledBackError
	// RunningTwiceError refuses to start: another process runs as this node.
	RunningTwiceError = members.RunningTwiceError
	// SocketError means that the configured unix socket cannot be opened. Path says which
	// one, and Err why.
	SocketError = httpapi.SocketError
)
