package keys

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/balance"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/lastuse"
	"github.com/keycustodian/keycustodian/node/internal/limit"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// Keys creates, manages and uses the cluster's keys on behalf of one node. It shares the node's device
// with other components. Before it uses a slot (a place for one key in the device), it therefore claims
// that slot, or acquires the key in it, through the device's slot table.
//
// A node that is still sealed, waiting for its seal secret, has no Keys. See [Keys.CheckReady].
type Keys struct {
	node   *local.Node
	device *device.Device

	// pinnedOperators and rules are the operators and the approval rules that this node has verified
	// and stored on its own disk. Unlike the replicated state, a malicious leader cannot forge them.
	pinnedOperators *approval.PinnedOperators
	rules           *approval.PinnedRules

	checkDKEKIsDurable func(*fsm.View) error

	openCeremony CeremonyOpener   // opens a ceremony in order to collect approvals
	OperationLog operationLog     // counts key operations, and writes the counts to the node's logger
	LastUses     *lastuse.Tracker // records when keys were last used
	HostLogKeys  HostLogKeys      // the keys with which the host program encrypts its Raft log
	Limits       *limit.Limiter   // enforces the rate limits of clients

	// The next two fields serve to choose the device that performs a key operation.
	peerLoads        *balance.PeerLoads // the estimated load of the other nodes' devices
	latencyDeviation balance.Deviation  // how much longer than expected operations usually take

	encryptions  encryptionCounter // the encryptions that this node has yet to add to the replicated counts
	lostSkips    lostSkipCache     // members to skip when searching for versions that a restore dropped
	attachments  attachmentStore   // the messages to be signed, for approvers to inspect
	slotPairLock wait.Lock         // serialises key creations while they wait for the two slots that each needs
}

// Config holds the dependencies and settings of [Keys].
type Config struct {
	Device          *device.Device
	PinnedOperators *approval.PinnedOperators
	Rules           *approval.PinnedRules
	OpenCeremony    CeremonyOpener

	// CheckDKEKIsDurable returns an error if a restart could lose the DKEK, and with it every key that is added now.
	CheckDKEKIsDurable func(*fsm.View) error

	// HostLogKeys names the keys that the host program has declared necessary for its own Raft log.
	HostLogKeys []string

	// ErrorCode returns the API code under which an error is reported to callers. The operation log
	// records this code for a failed operation.
	ErrorCode func(error) api.Code
}

// New returns the Keys of a node. Call [Keys.Start] once the node is a member of a cluster.
func New(node *local.Node, config Config) *Keys {
	return &Keys{
		node:               node,
		device:             config.Device,
		pinnedOperators:    config.PinnedOperators,
		rules:              config.Rules,
		openCeremony:       config.OpenCeremony,
		checkDKEKIsDurable: config.CheckDKEKIsDurable,
		HostLogKeys:        HostLogKeys{configured: config.HostLogKeys},
		peerLoads:          balance.NewPeerLoads(),
		OperationLog:       operationLog{node: node, errorCode: config.ErrorCode},
		Limits:             limit.Open(node),
		slotPairLock:       wait.NewLock(),
		LastUses:           lastuse.Open(node),
	}
}

// Rules returns the approval rules that this node has pinned.
func (k *Keys) Rules() *approval.PinnedRules { return k.rules }

// Start registers the handlers for calls from other members, and starts the background work, which
// runs until the node is closed.
func (k *Keys) Start(membership *local.Membership) {
	k.rules.Start(membership)
	local.Handle(k.node, MethodForward, k.handleForward)
	local.Handle(k.node, MethodBalancedForward, k.handleBalancedForward)
	local.Handle(k.node, MethodLostVersions, k.handleLostVersions)
	local.Handle(k.node, MethodFetchAttachment, k.handleFetchAttachment)
	local.Handle(k.node, MethodOfferAttachment, k.handleOfferAttachment)
	k.Limits.Start(membership)
	k.LastUses.Start()
	local.Handle(k.node, MethodDeviceLoad, k.handleDeviceLoad)

	// Key operations are authorised against this node's own copy of the state. This loop regularly has a
	// quorum confirm that the copy is up to date.
	k.node.Go(k.node.ConfirmStateLoop)
	k.startRotationScheduler()
	k.node.StartChangeLoop(nil /* no trigger but the timer */, encryptionReportInterval, k.commitEncryptions)
	// The device's utilisation must be sampled at regular intervals, so it shares this loop's timer.
	k.node.Go(func(ctx context.Context) { k.OperationLog.flushLoop(ctx, k.device.SampleUtilisation) })
}

// RequestID identifies a change, so that a retry does not apply the change twice.
type RequestID = fsm.RequestID

// An OutcomeUnknownError reports that a key version may or may not have been created, or that it
// exists but may not be as durable as required yet. The caller should retry with the same request ID
// until the result is definite. Without a retry, the nodes complete or abort the creation themselves.
type OutcomeUnknownError struct {
	Request RequestID // the ID with which to retry
	Cause   error
}

func (e *OutcomeUnknownError) Error() string {
	return fmt.Sprintf("node: outcome unknown, retry with request ID %s: %v", e.Request, e.Cause)
}

// Unwrap returns [replog.ErrOutcomeUnknown] and the cause, so that [errors.Is] matches both.
func (e *OutcomeUnknownError) Unwrap() []error { return []error{replog.ErrOutcomeUnknown, e.Cause} }

// maxVersionDigits is the number of decimal digits in [fsm.MaxKeyVersionNumber].
const maxVersionDigits = 9

// SplitVersion parses a key reference of the form NAME or NAME@VERSION. It returns version 0 if ref
// specifies no version. It does not validate the name.
func SplitVersion(ref string) (name string, version uint64, err error) {
	name, digits, hasVersion := strings.Cut(ref, "@")
	if !hasVersion {
		return name, 0, nil
	}
	version, err = strconv.ParseUint(digits, 10, 64)
	if err != nil || version == 0 || len(digits) > maxVersionDigits {
		return "", 0, local.BadRequest("invalid key reference %.140q: must be NAME or NAME@VERSION", ref)
	}
	return name, version, nil
}

// FindVersion returns the key and the version in view that ref denotes. ref is NAME@VERSION, or NAME
// for the newest version. FindVersion checks no permissions.
func FindVersion(view *fsm.View, ref string) (*fsm.Key, *fsm.Version, error) {
	name, number, err := SplitVersion(ref)
	if err != nil {
		return nil, nil, err
	}
	key, ok := view.Key(name)
	if !ok {
		if err := fsm.ValidateKeyName(name); err != nil {
			return nil, nil, err
		}
		return nil, nil, local.NotFound("there is no key %s", name)
	}
	if number == 0 {
		number = key.Newest
	}
	version, err := findVersionByNumber(view, key, number)
	return key, version, err
}

// findVersionByNumber returns the given version of key, or a "not found" error.
func findVersionByNumber(view *fsm.View, key *fsm.Key, number uint64) (*fsm.Version, error) {
	if version, ok := view.Version(key.ID, number); ok {
		return version, nil
	}
	return nil, local.NotFound("key %s has no version %d: the newest is %d", key.Name, number, key.Newest)
}

// VersionsToDisplay returns the versions of key in ascending order, and the number of versions that it
// omits. If the key has more than [fsm.MaxVersionsPerKey] versions, it omits destroyed ones, oldest
// first, until it reaches that limit. It never omits the newest version or the one with the requested
// number.
func VersionsToDisplay(view *fsm.View, key *fsm.Key, requested uint64) (shown []*fsm.Version, omitted int) {
	all := slices.Collect(view.Versions(key.ID))
	excess := len(all) - fsm.MaxVersionsPerKey
	shown = all[:0]
	for _, v := range all {
		mustShow := v.State.Live() || v.N == requested || v.N == key.Newest
		if mustShow || omitted >= excess {
			shown = append(shown, v)
		} else {
			omitted++
		}
	}
	return shown, omitted
}

// CheckReady returns an error if the node cannot work with keys at all, because it is sealed, is
// closed, has been removed from its cluster, or has not joined one. It may be called on a nil
// receiver, which stands for a sealed node.
func (k *Keys) CheckReady() error {
	if k == nil {
		return local.ErrSealed
	}
	if k.node.Context().Err() != nil {
		return replog.ErrClosed
	}
	// A removed node is no longer listed as a member in the replicated state. Without this check, its
	// host program would be rejected as an unknown caller, which would hide the real cause.
	if err := k.node.Err(); errors.Is(err, replog.ErrRemoved) {
		return err
	}
	_, err := k.node.Membership()
	return err
}

// FormatVersionRef returns a key reference of the form NAME@VERSION.
func FormatVersionRef(name string, version uint32) string { return fmt.Sprintf("%s@%d", name, version) }

// Find is like [FindVersion], but searches this node's own copy of the state. That copy may be stale. So
// before Find reports that the key or version does not exist, it catches up with the cluster and searches
// again. If it cannot catch up, it returns a [local.UnconfirmedError] instead.
func (k *Keys) Find(ctx context.Context, ref string) (key *fsm.Key, version *fsm.Version, err error) {
	if err := k.CheckReady(); err != nil {
		return nil, nil, err
	}
	err = k.node.DecideWithRecheck(ctx, k.node.View(), func(view *fsm.View) (err error) {
		key, version, err = FindVersion(view, ref)
		return err
	})
	if err != nil {
		return nil, nil, operr.Wrap(err, "key")
	}
	return key, version, nil
}
