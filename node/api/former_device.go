package api

import "time"

// FormerDevice is a device that left the cluster with the DKEK in it. Such a device can still load the cluster's
// wrapped keys, so the cluster tracks it, and an operator records what became of it with a RetireRequest.
// The list of former devices has a limited length. Devices that do not fit are only counted, in one overflow entry.
type FormerDevice struct {
	// Serial is the device's serial number. It is empty in the overflow entry.
	Serial string `json:"serial,omitempty"`
	// Kind is the kind of device.
	Kind string `json:"kind,omitempty"`
	// Node is the ID of the member that had the device.
	Node string `json:"node,omitempty"`
	// Name is that member's name.
	Name string `json:"name,omitempty"`
	// KCV is the key check value of the DKEK in the device, or of a newer DKEK that the device may have received.
	KCV string `json:"kcv"`
	// ReportedKCV is the key check value last recorded for the device. It is set only if it differs from KCV.
	ReportedKCV string `json:"reported_kcv,omitempty"`
	// Left is when the device left the cluster.
	Left time.Time `json:"left"`
	// Index is the log index at which the device left.
	Index uint64 `json:"index"`
	// Open is the number of devices in this entry that an operator has yet to retire. It is 0 or 1 if Serial is set.
	Open uint64 `json:"open"`
	// Lost is the operator's reason, if the device was recorded as lost.
	Lost string `json:"lost,omitempty"`
	// Kept is the operator's reason, if the device was recorded as kept by its owner. Such a device still has the
	// DKEK, so Open is 1.
	Kept string `json:"kept,omitempty"`
	// OnlyCopies is a human-readable list of the device's objects of which the cluster had no copy when the node last
	// reported. It is empty if the device left before command version 13.
	OnlyCopies string `json:"only_copies,omitempty"`
}

// RetireRequest records what has become of a device that left the cluster with the DKEK.
type RetireRequest struct {
	// Serial is the Serial of the FormerDevice entry.
	Serial string `json:"serial,omitempty"`
	// Index is the Index of the FormerDevice entry.
	Index uint64 `json:"index"`
	// Lost is true if somebody else may have the device, and false if it was wiped or destroyed.
	Lost bool `json:"lost,omitempty"`
	// Kept records instead that the owner is keeping the device without wiping it.
	Kept bool `json:"kept,omitempty"`
	// Reason is stored in the audit record.
	Reason string `json:"reason"`
	// KCV, together with Lost, reports the loss of a device even if it has no FormerDevice entry. It is the key check
	// value of the newest DKEK that the device may have. Index is then ignored.
	KCV string `json:"kcv,omitempty"`
}
