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

// Errors that a caller can test for with errors.Is. In addition, the replicated state rejects a command with a
// *fsm.Error, and a device rejects an operation with an *hsm.Error. See also [ErrNoLeader] and the other log errors.
var (
	// ErrConfig indicates that a field of [Config] is missing or invalid.
	ErrConfig = errors.New("node: config")
	// ErrSealed indicates that the node is missing its seal secret or PIN. It reports only its health and status.
	ErrSealed = local.ErrSealed
	// ErrNoCluster indicates that the node is not in a cluster yet.
	ErrNoCluster = local.ErrNoCluster
	// ErrHasCluster indicates that the node is already in a cluster.
	ErrHasCluster = local.ErrHasCluster
	// ErrStale indicates that the node has been out of contact with a quorum for longer than the policy allows.
	ErrStale = local.ErrStale
	// ErrNoDKEK indicates that the cluster has no proven DKEK (device key encryption key) yet.
	ErrNoDKEK = local.ErrNoDKEK
	// ErrRebuilding indicates that keys cannot be used or generated until the operators have finished rebuilding
	// the cluster.
	ErrRebuilding = local.ErrRebuilding
	// ErrUnchanged indicates that a ceremony was not opened because it would change nothing.
	ErrUnchanged = local.ErrUnchanged
	// ErrNotHere indicates that the key cannot be used on this node, and no other node was reached.
	ErrNotHere = local.ErrNotHere
	// ErrForbidden indicates that the caller's role does not permit the request.
	ErrForbidden = local.ErrForbidden
	// ErrInUse indicates that another process has the data directory open.
	ErrInUse = local.ErrInUse
	// ErrLost indicates that a ceremony needs a key or a dealt secret that existed only in the memory of a process
	// that has since exited.
	ErrLost = ceremony.ErrLost
)

// Device errors, in addition to those of package hsm.
var (
	// ErrForeignDKEK indicates that the device holds the DKEK of another cluster.
	ErrForeignDKEK = device.ErrForeignDKEK
	// ErrRekey indicates that this node's device cannot generate or load the key at present, because the DKEK is
	// being replaced. Retry later or at another node.
	ErrRekey = device.ErrRekey
	// ErrDeviceBlank indicates that the device holds no DKEK yet.
	ErrDeviceBlank = device.ErrDeviceBlank
	// ErrPINRejected indicates that a PIN was not sent, because the device has already rejected the same PIN.
	ErrPINRejected = device.ErrPINRejected
	// ErrLastTry indicates that one more wrong PIN would block the device, so the PIN was not sent.
	ErrLastTry = device.ErrPINLastTry
	// ErrNoPIN indicates that the device needs a PIN, and the node has none.
	ErrNoPIN = device.ErrNoPIN
	// ErrPINDerived indicates that the PIN cannot be changed, because it is derived from the secret that seals the
	// device.
	ErrPINDerived = device.ErrPINDerived
)

// Error types that carry details, for use with errors.As.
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
