// Package keys makes, imports, changes and uses keys in this node's device. If this device cannot
// use a key, another node's does.
package keys

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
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

// Keys makes keys and uses them. It uses a slot only while it has pinned or taken it.
type Keys struct {
	node             *local.Node
	device           *device.Device
	pinnedOperators  *approval.PinnedOperators
	rules            *approval.PinnedRules
	openCeremony     CeremonyOpener
	OperationLog     operationLog
	LastUses         *lastuse.Tracker
	HostLogKeys      HostLogKeys
	Limits           *limit.Limits
	peerLoads        *balance.Others
	latencyDeviation balance.Deviation // of uses from the time that they were expected to take
	legacyPeers      legacyPeerSet
	lostSkips        lostSkipCache
	attachments      attachmentStore
	slotPairLock     wait.Lock // one creation at a time waits for its two slots
}

// Config has what the keys need from the rest of the node.
type Config struct {
	Device          *device.Device
	PinnedOperators *approval.PinnedOperators
	Rules           *approval.PinnedRules
	OpenCeremony    CeremonyOpener
	HostLogKeys     []string             // the keys that the program around this node has named for its log
	ErrorCode       func(error) api.Code // the code with which callers are told of an error, for the log of uses
}

// New returns the keys of a node.
func New(n *local.Node, config Config) *Keys {
	return &Keys{
		node: n, device: config.Device, pinnedOperators: config.PinnedOperators, rules: config.Rules, openCeremony: config.OpenCeremony, HostLogKeys: HostLogKeys{configured: config.HostLogKeys},
		peerLoads: balance.NewOthers(), OperationLog: operationLog{node: n, errorCode: config.ErrorCode}, Limits: limit.Open(n), slotPairLock: wait.NewLock(),
		LastUses: lastuse.Open(n),
	}
}

// Rules returns the rules of keys that this node has pinned.
func (k *Keys) Rules() *approval.PinnedRules { return k.rules }

// Start registers the calls that other members make, and starts the background work of rules, limits and the count of uses.
func (k *Keys) Start(m *local.Membership) {
	k.rules.Start(m)
	local.Handle(k.node, MethodForward, k.handleForward)
	local.Handle(k.node, MethodBalancedForward, k.handleBalancedForward)
	local.Handle(k.node, MethodLostVersions, k.handleLostVersions)
	local.Handle(k.node, MethodFetchAttachment, k.handleFetchAttachment)
	local.Handle(k.node, MethodOfferAttachment, k.handleOfferAttachment)
	k.Limits.Start(m)
	k.LastUses.Start()
	local.Handle(k.node, MethodDeviceLoad, k.handleDeviceLoad)
	k.node.Go(k.node.ConfirmStateLoop)
	k.startRotationScheduler()
	k.node.Go(func(ctx context.Context) { k.OperationLog.flushLoop(ctx, k.device.SampleUtilisation) })
}

// Spec describes a new key.
type Spec struct {
	Name      string
	Type      hsm.KeyType
	Usage     fsm.Verbs // 0: the usual one of the type
	Labels    map[string]string
	Copies    int                // 0: as the cluster's policy says
	Clients   []dkek.Fingerprint // if there are any, only they may use it
	Legacy    bool
	RequestID fsm.RequestID // zero: a new one is drawn

	RotateEvery time.Duration // 0: it has no schedule
}

// Details is a key as the state shows it.
type Details struct {
	ID              fsm.KeyID
	Name            string
	Type            hsm.KeyType
	Usage           fsm.Verbs
	Labels          map[string]string
	Copies          int // devices that must hold a version before it is acknowledged
	Clients         []dkek.Fingerprint
	Legacy          bool
	Created         time.Time // by the log's time
	Newest          uint64
	Versions        []VersionDetails // the oldest first
	OmittedVersions int              // old destroyed versions that Versions lacks
}

// VersionDetails is one version of a key.
type VersionDetails struct {
	Number      uint64 // from 1
	State       fsm.VersionState
	Public      []byte // DER SubjectPublicKeyInfo; nil for AES
	Created     time.Time
	DeleteAfter time.Time     // zero unless its deletion is pending
	HeldBy      []dkek.NodeID // nodes whose devices hold it
	BlobKind    string        // how it is wrapped, which never changes
	Homes       []dkek.NodeID // nodes whose devices could hold it; none once it is destroyed
	LaterHomes  []dkek.NodeID // nodes that are homes once their devices have the new DKEK
	Awaiting    []dkek.NodeID // nodes whose devices have yet to confirm its destruction
	Except      []dkek.NodeID // nodes that never will, by an operator's decision
	KCV         dkek.KCV      // of the DKEK that wraps its blob
	Imported    dkek.Hash     // of the blob that an import was given; else zero
	Weak        string        // why it can be guessed; empty: not known to be weak
	Mark        string        // with which it was disabled
	Older       bool          // than the DKEK: see [fsm.View.IsOlder]
}

// RequestID makes a change harmless to repeat.
type RequestID = fsm.RequestID

// OutcomeUnknownError says that a key may have been made, or that it may not be as durable yet as
// it should be. Repeat the same request under the same ID until it is answered. If nobody repeats
// it, the key is completed or given up.
type OutcomeUnknownError struct {
	Request RequestID
	Cause   error
}

func (e *OutcomeUnknownError) Error() string {
	return fmt.Sprintf("node: outcome unknown, retry with request ID %s: %v", e.Request, e.Cause)
}

// Unwrap makes it an [ErrOutcomeUnknown].
func (e *OutcomeUnknownError) Unwrap() []error { return []error{replog.ErrOutcomeUnknown, e.Cause} }

// SplitVersion reads NAME or NAME@VERSION; version 0 is the newest.
func SplitVersion(ref string) (name string, version uint64, err error) {
	name, number, pinned := strings.Cut(ref, "@")
	if !pinned {
		return name, 0, nil
	}
	for _, c := range []byte(number) {
		if c < '0' || c > '9' || len(number) > 9 {
			number = ""
		}
	}
	for _, c := range []byte(number) {
		version = version*10 + uint64(c-'0')
	}
	if version == 0 {
		return "", 0, local.BadRequest("key %.140q: want NAME or NAME@VERSION", ref)
	}
	return name, version, nil
}

// FindVersion looks up a key and one of its versions.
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

func findVersionByNumber(view *fsm.View, key *fsm.Key, number uint64) (*fsm.Version, error) {
	if version, ok := view.Version(key.ID, number); ok {
		return version, nil
	}
	return nil, local.NotFound("key %s has no version %d: the newest is %d", key.Name, number, key.Newest)
}

// versionsToDisplay returns the versions of a key, the oldest first, and how many it leaves out: of a key with more than
// [fsm.MaxVersionsPerKey] the oldest destroyed ones, but never the newest version or the one that was asked for.
func versionsToDisplay(view *fsm.View, key *fsm.Key, asked uint64) (shown []*fsm.Version, omitted int) {
	shown = slices.Collect(view.Versions(key.ID))
	excess := len(shown) - fsm.MaxVersionsPerKey
	shown = slices.DeleteFunc(shown, func(v *fsm.Version) bool {
		if omitted >= excess || v.State.Live() || v.N == asked || v.N == key.Newest {
			return false
		}
		omitted++
		return true
	})
	return shown, omitted
}

// Describe reads a key and its versions from a state, with version asked among them if it exists. refuses says which
// devices have refused a version.
func Describe(view *fsm.View, key *fsm.Key, asked uint64, refuses func(dkek.NodeID, fsm.VersionRef) bool) Details {
	info := Details{
		ID: key.ID, Name: key.Name, Type: key.Type, Usage: key.Usage, Labels: make(map[string]string, len(key.Labels)),
		Copies: device.RequiredCopies(view, key), Clients: slices.Clone(key.Policy.Clients), Legacy: key.Legacy,
		Created: time.UnixMilli(key.Created), Newest: key.Newest,
	}
	for _, l := range key.Labels {
		info.Labels[l.Key] = l.Value
	}
	homes := make(map[string][]dkek.NodeID) // by kind of blob, mostly one
	var versions []*fsm.Version
	versions, info.OmittedVersions = versionsToDisplay(view, key, asked)
	for _, v := range versions {
		version := VersionDetails{
			Number: v.N, State: v.State, Public: slices.Clone(v.Material.Public), Created: time.UnixMilli(v.Created),
			HeldBy: slices.Clone(view.Coverage(v.Key, v.N)), KCV: v.Material.KCV, BlobKind: v.Material.BlobKind, Weak: v.Weak, Mark: v.Mark,
			Older: view.IsOlder(v),
		}
		if v.State.Live() {
			kind := v.Material.BlobKind
			if _, known := homes[kind]; !known {
				homes[kind] = device.EligibleMembers(view, key.Type, kind)
			}
			for _, id := range homes[kind] {
				if awaitsNewDKEK(view, id, v) {
					version.LaterHomes = append(version.LaterHomes, id)
				} else if !refuses(id, v.Ref()) {
					version.Homes = append(version.Homes, id)
				}
			}
		}
		if v.Imported != nil {
			version.Imported = v.Imported.Source
		}
		if v.State == fsm.Pending {
			version.DeleteAfter = time.UnixMilli(v.DeleteAfter)
		}
		if stone, ok := view.Tombstone(v.Key, v.N); ok {
			version.Awaiting, version.Except = slices.Clone(stone.Awaiting), slices.Clone(stone.Except)
		}
		info.Versions = append(info.Versions, version)
	}
	return info
}

// CheckReady returns why the node cannot work with keys at all, or nil.
func (k *Keys) CheckReady() error {
	if k == nil {
		return local.ErrSealed
	}
	if k.node.Context().Err() != nil {
		return replog.ErrClosed
	}
	if err := k.node.Err(); errors.Is(err, replog.ErrRemoved) { // its state would call its own program a stranger
		return err
	}
	_, err := k.node.Membership()
	return err
}

// FormatVersionRef returns NAME@VERSION.
func FormatVersionRef(name string, version uint32) string { return fmt.Sprintf("%s@%d", name, version) }

// Find returns a key and one of its versions by NAME or NAME@VERSION. If this node's state lacks
// it, Find asks for the newest state.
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
