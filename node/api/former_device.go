package api

import "time"

// FormerDevice is a device that left the cluster with the DKEK in it.
type FormerDevice struct {
	// Serial of the device; empty in the one entry that counts the devices for which the list had no room.
	Serial string `json:"serial,omitempty"`
	// Kind of the device.
	Kind string `json:"kind,omitempty"`
	// Node is the ID of the member that had it.
	Node string `json:"node,omitempty"`
	// Name of that member.
	Name string `json:"name,omitempty"`
	// KCV is the check value of the DKEK that it has, or of a newer one that it may have.
	KCV string `json:"kcv"`
	// ReportedKCV is set in the second case: the check value that the state last saw in it.
	ReportedKCV string `json:"reported_kcv,omitempty"`
	// Left is when it left.
	Left time.Time `json:"left"`
	// Index is the log entry with which it left.
	Index uint64 `json:"index"`
	// Open is how many devices of this entry wait for an operator to retire them: 0 or 1 where there is a serial.
	Open uint64 `json:"open"`
	// Lost is the reason with which an operator recorded it as lost; empty where none did.
	Lost string `json:"lost,omitempty"`
	// Kept is the reason with which an operator recorded that its owner keeps it. It still has the DKEK, so Open is 1.
	Kept string `json:"kept,omitempty"`
	// OnlyCopies names the objects of which the cluster had no copy when the node last reported. It is a text for
	// people, and is recorded from command version 13.
	OnlyCopies string `json:"only_copies,omitempty"`
}

// RetireRequest says what has become of a device that left with the DKEK.
type RetireRequest struct {
	// Serial is that of its entry among the former devices.
	Serial string `json:"serial,omitempty"`
	// Index is that of its entry.
	Index uint64 `json:"index"`
	// Lost is true if somebody else may have the device, and false if it was wiped or destroyed.
	Lost bool `json:"lost,omitempty"`
	// Kept records instead that its owner keeps it without wiping it. This requires command version 13.
	Kept bool `json:"kept,omitempty"`
	// Reason goes into the audit record.
	Reason string `json:"reason"`
	// KCV, with Lost, records a device that need not have an entry: the check value of the newest DKEK that it may have.
	// Index does not count then. This takes command version 11.
	KCV string `json:"kcv,omitempty"`
}
