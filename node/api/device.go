package api

import "time"

// DeviceFormer is the state of a device whose DKEK is being replaced. The device uses keys, but generates none.
const DeviceFormer = "former DKEK"

// DeviceForeign is the state of a device whose DKEK is not the cluster's.
const DeviceForeign = "foreign DKEK"

// Device is the cluster's record of a node's device.
type Device struct {
	// Node is the ID of the device's node.
	Node string `json:"node"`
	// Name is the name of the device's node.
	Name string `json:"name"`
	// Kind is "soft", "smartcard-hsm" or "pkcs11".
	Kind string `json:"kind"`
	// Serial is the device's serial number.
	Serial string `json:"serial"`
	// State is "blank", "shares missing" (the DKEK is incomplete), "ready", "no backup" (initialised without a DKEK),
	// "gone" (not responding), "locked" (the node cannot log in), "foreign DKEK" (not this cluster's) or "former DKEK"
	// (being replaced by a rekey).
	State string `json:"state"`
	// KCV is the key check value of the device's DKEK, if it has one.
	KCV string `json:"kcv,omitempty"`
	// Types are the key types that the device supports.
	Types []string `json:"types,omitempty"`
	// BlobKinds are the formats of wrapped keys that the device supports: "smartcard-hsm", "pkcs11" or "yubihsm".
	BlobKinds []string `json:"blob_kinds,omitempty"`
	// Slots is the number of keys that the device can hold.
	Slots int `json:"slots"`
	// Keys is the number of key versions that the device is known to hold.
	Keys int `json:"keys"`
	// Restored is the progress of loading keys into the device, as last reported. It is omitted if
	// the node has never reported it.
	Restored *Restored `json:"restored,omitempty"`
	// Weakness, if set, explains why the device provides less protection than it could.
	Weakness string `json:"weakness,omitempty"`
	// OnlyCopies is a human-readable list of the objects of which the cluster had no copy when the node last reported.
	OnlyCopies string `json:"only_copies,omitempty" cbor:"-"` // each member reads it from the replicated state
	// Combines is true if the device itself reconstructs the DKEK from shares, and false if its host does.
	Combines bool `json:"combines"`
	// ReportedAt is when the device's node last reported its state. It is the zero time (year 1) if
	// the responding node has received no report since it started.
	ReportedAt time.Time `json:"reported_at"`
	// Silent is true if the device's node is not responding. The other fields are then from its last report.
	Silent bool `json:"silent,omitempty"`
	// Load is the device's workload, and is set only in the list of devices. It is omitted if the device's node is not
	// responding.
	Load *DeviceLoad `json:"load,omitempty"`
}

// DeviceLoad describes a device's workload. Requests for random bytes count as key operations.
// Rates cover the last 10 to 20 seconds.
type DeviceLoad struct {
	// Rate is the number of key operations per second.
	Rate float64 `json:"rate"`
	// Waiting is the number of queued operations. It is always 0 for a software device.
	Waiting int `json:"waiting"`
	// UnderWay is the number of operations in progress. For a software device, it is an average.
	UnderWay int `json:"under_way"`
	// AtOnce is the device's concurrency. For a software device, it is the number of processors.
	AtOnce int `json:"at_once"`
	// Capacity is how many operations per second the device can perform, for its recent mix of
	// operations. It is omitted if there were none, and for a software device.
	Capacity float64 `json:"capacity,omitempty"`
}

// Restored reports how many of the key versions that a device should hold are loaded.
type Restored struct {
	// Total is the total number of versions.
	Total int `json:"total"`
	// Done is the number of versions that are loaded, and were proven to work since the node started.
	Done int `json:"done"`
	// Failed is the number of versions that could not be loaded or proven. The node retries them.
	Failed int `json:"failed"`
	// Unable is the number of versions whose key type or wrapping format the device does not support.
	// The devices of other nodes serve them.
	Unable int `json:"unable"`
	// Full is true if the device had no space for another key when it was last checked. A key that
	// is not loaded then evicts the least used key when it is needed.
	Full bool `json:"full"`
}

// Devices is the list of devices.
type Devices struct {
	Devices []Device `json:"devices"`
}

// DeviceQuery selects a node's device.
type DeviceQuery struct {
	// Node is a name, an ID or a unique prefix (at least 4 characters for an ID). Empty means the
	// receiving node.
	Node string `query:"node"`
}

// DeviceDetails is a node's current report on its own device.
type DeviceDetails struct {
	Device
	// Label, Model and Firmware are as the device reports them.
	Label    string `json:"label,omitempty"`
	Model    string `json:"model,omitempty"`
	Firmware string `json:"firmware,omitempty"`
	// Why, if set, explains why the device's keys cannot be used now.
	Why string `json:"why,omitempty"`
	// Cause is the machine-readable form of Why: "device_in_use", "device_storage", or empty.
	Cause Cause `json:"cause,omitempty"`
	// LoggedIn is true if the device has accepted the PIN.
	LoggedIn bool `json:"logged_in"`
	// FreeSlots is a lower bound on how many more keys the device can hold, or -1 if unknown.
	FreeSlots int `json:"free_slots"`
	// UserTries and SOTries are the remaining attempts for the PIN and the security officer's PIN
	// (SO-PIN), or -1 if unknown.
	UserTries int `json:"user_tries"`
	SOTries   int `json:"so_tries"`
	// Aside lists the quarantined objects, which belong to no key of the cluster.
	Aside []AsideObject `json:"aside,omitempty"`
	// MoreAside is the number of further quarantined objects, in higher slots, that do not fit into the response.
	MoreAside int `json:"more_aside,omitempty"`
	// Copies are objects that other programs created in the device, and whose keys the cluster also has, for example
	// because it adopted them. They are retained for those programs.
	Copies []AsideObject `json:"copies,omitempty"`
	// UnknownObjects is the number of further objects that may belong to no key. The node can
	// classify them only once it has the cluster's state.
	UnknownObjects int `json:"unknown_objects,omitempty"`
}

// AsideObject is a quarantined object in a device. It is left untouched until an operator deletes it, or adopts it as
// a key of the cluster.
type AsideObject struct {
	// Slot is the object's slot in the device.
	Slot uint32 `json:"slot"`
	// Type is the key type, if known.
	Type string `json:"type,omitempty"`
	// Label is the object's label in the device.
	Label string `json:"label,omitempty"`
	// Incarnation is the cluster incarnation in which the object was created, or 0 if unknown.
	Incarnation uint64 `json:"incarnation,omitempty"`
	// Why explains why the object is left untouched.
	Why string `json:"why"`
}

// ReplaceRequest opens a provision ceremony for a blank device that replaces the node's previous device.
type ReplaceRequest struct {
	// Node is a name, an ID or a unique prefix (at least 4 characters for an ID).
	Node string `json:"node"`
	// Replaces is the name, ID or unique prefix of a lost member that Node takes over from. The reshare that follows
	// the provision removes that member from the holders. Leave the field empty if only the device was lost.
	Replaces string `json:"replaces,omitempty"`
	// NewDKEK applies only during a rekey, before the keys are rewrapped. If it is true, the device receives the new
	// DKEK and can generate keys. Otherwise the device receives the former DKEK and loads the existing keys.
	NewDKEK bool `json:"new_dkek,omitempty"`
	// AcceptOutage lets a rekey erase the device even if no other device serves its keys.
	AcceptOutage bool `json:"accept_outage,omitempty"`
	CeremonyTerms
}

// OperatorWord is an operator's signed authorisation of one action on one node's device. That node
// verifies the signature against its own pinned operators, so it need not trust a node that
// forwards the request.
type OperatorWord struct {
	// Statement is an fsm.DeviceStatement in the exact bytes that are signed. It names the
	// node, its device, the action and an expiry, and can be used once.
	Statement []byte `json:"statement,omitempty"`
	// Operator is the fingerprint of the signing key.
	Operator string `json:"operator,omitempty"`
	// Signature covers Statement, in the signature domain for device statements.
	Signature []byte `json:"signature,omitempty"`
}

// WipeRequest erases a device. Restoring its keys from the wrapped keys requires the operators' approval.
type WipeRequest struct {
	// Node is a name, an ID or a unique prefix (at least 4 characters for an ID).
	Node string `json:"node"`
	// Serial must be the device's serial number, which guards against erasing the wrong device.
	Serial string `json:"serial"`
	// AcceptLoss erases the device even if it is the last working one for a key. That key is then unusable until a
	// device that can hold it is provisioned.
	AcceptLoss bool `json:"accept_loss,omitempty"`
	// OperatorWord is not needed on the node's own socket.
	OperatorWord
}

// AsideRequest adopts or deletes a quarantined object. Its statement specifies the object and the action.
type AsideRequest struct {
	// Node is a name, an ID or a unique prefix (at least 4 characters for an ID).
	Node string `json:"node"`
	OperatorWord
}
