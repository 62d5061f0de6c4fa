package node

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/device"
)

// DeleteAside deletes an object that was quarantined, or another program's object of an adopted
// key, for an operator or for the administrator of this machine. The object may be the last copy
// of a key.
func (n *Node) DeleteAside(ctx context.Context, caller Caller, slot hsm.Slot) error {
	return n.keys.DeleteQuarantined(ctx, caller.toLocal(), slot)
}

// AdoptAside makes a key with this name from an object that was quarantined. The key is checked,
// proven and committed like an imported one. It gets an object of its own. The object of another
// program stays, as its owner finds it by its label and ID; DeleteAside deletes it.
//
// An object that was NAME@VERSION before a restore or a recovery, as its label says, becomes that
// version again if name is empty, NAME or NAME@VERSION. A key that has a rule gets no other name. If the
// state lacks the whole key, it gets every usage of its type, and no labels or clients.
func (n *Node) AdoptAside(ctx context.Context, caller Caller, slot hsm.Slot, name string) (KeyInfo, error) {
	key, err := n.keys.Adopt(ctx, caller.toLocal(), slot, name)
	if err != nil {
		return KeyInfo{}, err
	}
	return n.keyInfo(n.local.View(), key), nil
}

// EnterSOPIN keeps the SO-PIN only until the next initialise or provision of this node's
// device. It refuses a value that this device cannot have as its SO-PIN. If a plan provisions the
// device with a DKEK that is recorded as lost, the SO-PIN is kept for the refill, for a day at most.
func (n *Node) EnterSOPIN(soPIN *hsm.Secret) error {
	if n.Sealed() != nil {
		return n.Sealed()
	}
	return n.device.EnterSOPIN(soPIN)
}

// EnterPIN gives the node the device's PIN, which the node keeps in locked memory until
// it ends. A wrong PIN is a *hsm.PINError and costs one try.
func (n *Node) EnterPIN(ctx context.Context, pin *hsm.Secret) error {
	if n.device == nil {
		return n.Sealed()
	}
	return n.device.EnterPIN(ctx, pin)
}

// ChangePIN replaces the device's user PIN. If the PIN comes from a file, write the new
// one there as well: the old one is never sent again. If the PIN is derived, the error is
// [ErrPINDerived], and nothing is sent.
func (n *Node) ChangePIN(ctx context.Context, old, new *hsm.Secret) error {
	if n.device == nil {
		return n.Sealed()
	}
	return n.device.ChangePIN(ctx, old, new)
}

// UnblockPIN uses the SO-PIN to set a new user PIN with full tries. A nil soPIN is the
// one that was entered, or that the source in the device's URI has. A nil new is the PIN
// that the next login will use, so that both are the same again. If that PIN is derived
// and another one is given, which the node would lose, the error is [ErrPINDerived].
func (n *Node) UnblockPIN(ctx context.Context, soPIN, new *hsm.Secret) error {
	if n.device == nil {
		return n.Sealed()
	}
	return n.device.UnblockPIN(ctx, soPIN, new)
}

// Device checks the node's device and returns its state.
func (n *Node) Device(ctx context.Context) (DeviceStatus, error) {
	if n.Sealed() != nil {
		return DeviceStatus{}, n.Sealed()
	}
	s, err := n.device.ProbeStatus(ctx)
	return DeviceStatus{Info: s.Info, State: s.State, KCV: s.KCV, Tries: s.Tries, Combines: s.Combines, Types: s.Types, BlobKinds: s.BlobKinds,
		Weakness: s.Weakness, Err: s.Err, Looked: s.ProbedAt, Objects: toDeviceObjects(s.Objects)}, err
}

// RestoreProgress returns the result of the last check.
func (n *Node) RestoreProgress() RestoreProgress {
	if n.Sealed() != nil {
		return RestoreProgress{}
	}
	return RestoreProgress(n.device.RestoreProgress())
}

// DeviceStatus is the state of a node's own device.
type DeviceStatus struct {
	Info     hsm.Info
	State    string // a hsm.State, or "gone", "locked", "foreign DKEK"
	KCV      dkek.KCV
	Tries    hsm.PINTries // -1 if the device does not count
	Combines bool
	Types    []hsm.KeyType
	// BlobKinds are the kinds of blob that the device reads and writes.
	BlobKinds []string
	Weakness  string
	Err       error // why the device cannot be used for keys, or nil
	Looked    time.Time
	Objects   DeviceObjects
}

// DeviceObjects counts the objects in a device.
type DeviceObjects struct {
	Slots    int // 0: not listed yet
	Resident int // proven keys
	Found    int // keys that are not proven yet
	Orphans  int // made for a request that has no key or a different one; will be deleted
	Aside    []AsideObject
	Copies   []AsideObject // made by other programs; their keys are keys of the cluster too
	Unknown  int           // may belong to no key: only the cluster's state, which is not complete yet, shows that
}

// AsideObject is an object that is left unchanged until an operator decides about it.
type AsideObject struct {
	Slot        hsm.Slot
	Type        hsm.KeyType
	Label       string
	Incarnation uint64 // in which it was made; 0: not made by this cluster
	Why         string
}

// RestoreProgress says how many of the keys that a node's device should hold are in it.
type RestoreProgress struct {
	Total  int // all versions that exist
	Done   int // in the device, and proven since the node started
	Failed int // could not be loaded or proven; will be tried again
	Unable int // of a type or wrapping that this device does not support: other devices are used for them
	Room   bool
	At     time.Time
}

func toDeviceObjects(summary device.ObjectSummary) DeviceObjects {
	o := DeviceObjects{Slots: summary.Slots, Resident: summary.Loaded, Found: summary.Unproven, Orphans: summary.Orphans, Unknown: summary.Undetermined}
	for _, aside := range summary.Quarantined {
		o.Aside = append(o.Aside, AsideObject(aside))
	}
	for _, other := range summary.ForeignCopies {
		o.Copies = append(o.Copies, AsideObject(other))
	}
	return o
}
