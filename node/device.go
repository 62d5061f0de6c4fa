package node

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/device"
)

// DeleteAside deletes a quarantined object from the device, or another program's copy of an adopted key. The
// caller must be an operator or the administrator of this machine. The object may be the last copy of a key.
func (n *Node) DeleteAside(ctx context.Context, caller Caller, slot hsm.Slot) error {
	return n.keys.Load().DeleteQuarantined(ctx, caller.toLocal(), slot)
}

// AdoptAside turns the quarantined object in slot into a key of the cluster with the given name. The key is
// validated, proven and committed like an imported key, and gets its own object in the device. An object that
// another program created is left in place, because that program looks it up by label and ID. Use
// [Node.DeleteAside] to delete it.
//
// A restore or a recovery can drop a key version from the replicated state while its object remains in the device.
// If the object's label shows that it was NAME@VERSION, these rules apply:
//
//   - The object becomes that version again, provided that name is empty, NAME or NAME@VERSION.
//   - If the key has an approval rule, the object cannot be adopted under another name.
//   - If the whole key is missing from the state, it is recreated with every usage that its type supports, and
//     without labels or clients.
//
// An error can occur after the object has been adopted, for example while its certificate is being stored.
// Repeating the call completes the adoption.
func (n *Node) AdoptAside(ctx context.Context, caller Caller, slot hsm.Slot, name string) (KeyInfo, error) {
	key, err := n.keys.Load().Adopt(ctx, caller.toLocal(), slot, name)
	if err != nil {
		return KeyInfo{}, err
	}
	return n.keyInfo(n.local.View(), key), nil
}

// EnterSOPIN supplies the SO-PIN (security officer's PIN) of this node's device. It rejects a value that is not
// a valid SO-PIN for the device, but does not test it against the device.
//
// The node retains the SO-PIN only until the device is next initialised or provisioned. As an exception, if a
// plan provisions the device with a DKEK that is recorded as lost, the SO-PIN is retained for up to a day so
// that the device can be provisioned again.
func (n *Node) EnterSOPIN(soPIN *hsm.Secret) error {
	if err := n.Sealed(); err != nil {
		return err
	}
	return n.device.EnterSOPIN(soPIN)
}

// EnterPIN supplies the device's user PIN, which the node holds in locked memory until it stops. A wrong PIN
// results in a *[hsm.PINError], and consumes one of the device's remaining tries.
func (n *Node) EnterPIN(ctx context.Context, pin *hsm.Secret) error {
	if err := n.Sealed(); err != nil {
		return err
	}
	return n.device.EnterPIN(ctx, pin)
}

// ChangePIN replaces the device's user PIN. If the node reads the PIN from a file, update that file too, because
// the node will not send the old PIN again. If the PIN is derived from the seal secret, ChangePIN returns
// [ErrPINDerived] without contacting the device.
func (n *Node) ChangePIN(ctx context.Context, old, new *hsm.Secret) error {
	if err := n.Sealed(); err != nil {
		return err
	}
	return n.device.ChangePIN(ctx, old, new)
}

// UnblockPIN uses the SO-PIN to set a new user PIN and reset its retry counter.
//
// If soPIN is nil, the node uses the SO-PIN from [Node.EnterSOPIN] or from the source in the device's URI. If
// new is nil, the node sets the PIN that its next login will use, so that node and device agree again.
//
// If the node derives its PIN from the seal secret ([Config.Seal]), it would lose any other PIN. A different value
// of new is then rejected with [ErrPINDerived].
func (n *Node) UnblockPIN(ctx context.Context, soPIN, new *hsm.Secret) error {
	if err := n.Sealed(); err != nil {
		return err
	}
	return n.device.UnblockPIN(ctx, soPIN, new)
}

// Device probes the node's device and returns its status.
func (n *Node) Device(ctx context.Context) (DeviceStatus, error) {
	if err := n.Sealed(); err != nil {
		return DeviceStatus{}, err
	}
	s, err := n.device.ProbeStatus(ctx)
	return DeviceStatus{Info: s.Info, State: s.State, KCV: s.KCV, Tries: s.Tries, Combines: s.Combines,
		Types: s.Types, BlobKinds: s.BlobKinds, Weakness: s.Weakness, Err: s.Err, Looked: s.ProbedAt,
		Objects: toDeviceObjects(s.Objects)}, err
}

// RestoreProgress reports how many of the cluster's key versions are loaded into this node's device. It returns
// the most recently computed figures, which are zero while the node is sealed.
func (n *Node) RestoreProgress() RestoreProgress {
	if n.Sealed() != nil {
		return RestoreProgress{}
	}
	return RestoreProgress(n.device.RestoreProgress())
}

// DeviceStatus is the state of a node's own device.
type DeviceStatus struct {
	Info      hsm.Info
	State     string        // an hsm.State, or one of "gone", "locked" and "foreign DKEK"
	KCV       dkek.KCV      // check value of the device's DKEK; zero if it is unknown
	Tries     hsm.PINTries  // remaining PIN tries; a count is -1 if it is unknown
	Combines  bool          // whether the device combines the DKEK's shares itself
	Types     []hsm.KeyType // key types that the device supports
	BlobKinds []string      // formats of wrapped keys that the device reads and writes
	Weakness  string        // a known weakness in the device's protection, or ""
	Err       error         // why the device cannot be used for keys, or nil
	Looked    time.Time     // when the device was probed
	Objects   DeviceObjects
}

// DeviceObjects counts the objects in a device.
type DeviceObjects struct {
	Slots    int           // the device's capacity; 0 if its objects have not been listed yet
	Resident int           // keys that are proven to work
	Found    int           // keys that are not proven yet, and spare copies of keys
	Orphans  int           // objects that this node created but that are not, or not yet, a committed key
	Aside    []AsideObject // quarantined objects
	Copies   []AsideObject // other programs' copies of the cluster's keys
	Unknown  int           // objects that cannot be classified until the node has caught up with the log
}

// AsideObject describes a quarantined object, which the node leaves untouched until an operator adopts or
// deletes it.
type AsideObject struct {
	Slot        hsm.Slot
	Type        hsm.KeyType
	Label       string
	Incarnation uint64 // the cluster's incarnation when it created the object; 0 if it did not create it
	Why         string // the reason for the quarantine
}

// RestoreProgress describes how many of the cluster's key versions a node has loaded into its device.
type RestoreProgress struct {
	Total  int       // versions that are not destroyed, except those that this node is still creating
	Done   int       // versions that are loaded, and have been proven since the node started
	Failed int       // versions that could not be loaded or proven, and will be retried
	Unable int       // versions that other devices serve, because this one cannot use their type or wrapping
	Room   bool      // false if a version did not fit, or conflicts with another key in the device
	At     time.Time // when the figures were computed; zero if they have not been yet
}

func toDeviceObjects(summary device.ObjectSummary) DeviceObjects {
	objects := DeviceObjects{Slots: summary.Slots, Resident: summary.Loaded, Found: summary.Unproven,
		Orphans: summary.Orphans, Unknown: summary.Undetermined}
	for _, object := range summary.Quarantined {
		objects.Aside = append(objects.Aside, AsideObject(object))
	}
	for _, object := range summary.ForeignCopies {
		objects.Copies = append(objects.Copies, AsideObject(object))
	}
	return objects
}
