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

// DeviceStatus is the state of a node's own device. Its fields include:
//
//	Info  hsm.Info
//	State string       // an hsm.State, or one of "gone", "locked" and "foreign DKEK"
//	KCV   dkek.KCV     // check value of the device's DKEK; zero if it is unknown
//	Tries hsm.PINTries // remaining PIN tries; a count is -1 if it is unknown
//	Err   error        // why the device cannot be used for keys, or nil
type DeviceStatus = device.Status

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
