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
	// OutcomeUnknownError reports that a key version may or may not have been created, or is not yet as
	// durable as required. Retry with the same request ID until the result is definite. Without a retry, the
	// nodes complete or abort the creation themselves. It matches [ErrOutcomeUnknown] and its cause. Its
	// fields are:
	//
	//	Request RequestID // the ID with which to retry
	//	Cause   error     // why the outcome is unknown
	OutcomeUnknownError = keys.OutcomeUnknownError
	// RolledBackError prevents a node from starting because its data directory was restored to an earlier
	// state. Its fields are:
	//
	//	Last  uint64 // the index of the last log entry in the data directory
	//	Known uint64 // the highest committed index that the node is known to have had
	//	Peer  string // the address of the member that reported Known
	RolledBackError = members.RolledBackError
	// RunningTwiceError prevents a node from starting because another process is running with its key. Its
	// fields are:
	//
	//	Addr string // the address at which the other process responded
	//	Peer string // the address of the member that found that process, or "" if this node did
	RunningTwiceError = members.RunningTwiceError
	// SocketError reports that the configured unix socket cannot be opened. Its fields are:
	//
	//	Path string // the path of the socket
	//	Err  error  // the cause, which Unwrap returns
	SocketError = httpapi.SocketError
)
