package node

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/device"
)

// Device probes the node's device and returns its status.
func (n *Node) Device(ctx context.Context) (DeviceStatus, error) {
	if err := n.Sealed(); err != nil {
		return DeviceStatus{}, err
	}
	return n.device.ProbeStatus(ctx)
}

// DeviceStatus is the state of a node's own device.
//
//	Info      hsm.Info
//	State     string        // an hsm.State, or one of "gone", "locked" and "foreign DKEK"
//	KCV       dkek.KCV      // check value of the device's DKEK; zero if it is unknown
//	Tries     hsm.PINTries  // remaining PIN tries; a count is -1 if it is unknown
//	Combines  bool          // whether the device combines the DKEK's shares itself
//	Types     []hsm.KeyType // the key types that the device supports
//	BlobKinds []string      // the formats of wrapped keys that the device reads and writes
//	Weakness  string        // what is unsafe about the device, or ""
//	Err       error         // why the device cannot be used for keys, or nil
//	ProbedAt  time.Time
//	Objects   ObjectSummary
type DeviceStatus = device.Status

// ObjectSummary describes the objects in a device.
//
//	Slots         int                 // the device's capacity; 0 if it is unknown
//	Loaded        int                 // proven keys
//	Unproven      int                 // keys that are not proven yet, and spare copies of keys
//	Orphans       int                 // this node's objects that are not, or not yet, a committed key
//	Undetermined  int                 // objects that cannot be classified until the node has caught up
//	Quarantined   []QuarantinedObject // objects that are left alone until an operator decides
//	ForeignCopies []QuarantinedObject // other programs' copies of the cluster's keys and certificates
type ObjectSummary = device.ObjectSummary

// QuarantinedObject is an object in a device that the node leaves alone.
//
//	Slot        hsm.Slot
//	Type        hsm.KeyType
//	Label       string
//	Incarnation uint64 // the cluster's incarnation when the object was created; 0 if it has no tag
//	Why         string
type QuarantinedObject = device.QuarantinedObject

// RestoreProgress reports how many of the cluster's key versions are loaded into this node's device. It returns
// the most recently computed figures, which are zero while the node is sealed.
func (n *Node) RestoreProgress() RestoreProgress {
	if n.Sealed() != nil {
		return RestoreProgress{}
	}
	return RestoreProgress(n.device.RestoreProgress())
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
