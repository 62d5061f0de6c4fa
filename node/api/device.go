package api

import "time"

// DeviceFormer is the state of a device that has the DKEK which is being replaced. It uses keys, and makes none.
const DeviceFormer = "former DKEK"

// Device is a node's device as the cluster knows it.
type Device struct {
	// Node is the ID of its node.
	Node string `json:"node"`
	// Name of its node.
	Name string `json:"name"`
	// Kind is "soft", "smartcard-hsm" or "pkcs11".
	Kind string `json:"kind"`
	// Serial of the device.
	Serial string `json:"serial"`
	// State is "blank", "shares missing", "ready", "no backup", "gone", "locked", "foreign DKEK" or "former DKEK".
	State string `json:"state"`
	// KCV of its DKEK; empty where it has none.
	KCV string `json:"kcv,omitempty"`
	// Types of keys that it can hold.
	Types []string `json:"types,omitempty"`
	// BlobKinds are the forms of wrapped keys that it reads: "smartcard-hsm", "pkcs11", "yubihsm".
	BlobKinds []string `json:"blob_kinds,omitempty"`
	// Slots is how many keys the device has room for.
	Slots int `json:"slots"`
	// Keys is how many key versions it is known to hold.
	Keys int `json:"keys"`
	// Restored is how many of the key versions that it should hold are loaded, as its node
	// last said; null if never.
	Restored *Restored `json:"restored,omitempty"`
	// Weakness says why it protects less than it could; empty where it does not.
	Weakness string `json:"weakness,omitempty"`
	// OnlyCopies names the objects of which the cluster had no copy when the node last reported. It is a text for
	// people, and is recorded from command version 13.
	OnlyCopies string `json:"only_copies,omitempty" cbor:"-"` // members refuse unknown fields
	// Combines is true where the device itself puts the DKEK together; otherwise its host
	// does.
	Combines bool `json:"combines"`
	// ReportedAt is when its node last reported how its device is. It is the year 1 where the
	// node that answers has not heard from that one since it started.
	ReportedAt time.Time `json:"reported_at"`
	// Silent is true where its node does not answer now. The other fields are then as it last
	// reported them.
	Silent bool `json:"silent,omitempty"`
	// Load is how much it has to do. Only the list of devices has it; null
	// where its node does not answer, or is of an earlier version.
	Load *DeviceLoad `json:"load,omitempty"`
}

// DeviceLoad is how much a device has to do. Uses of keys include random bytes. Rates are those of
// the last 10 to 20 seconds.
type DeviceLoad struct {
	// Rate is how many uses of keys it does a second.
	Rate float64 `json:"rate"`
	// Waiting is how many uses wait for it now. None ever waits for a software device.
	Waiting int `json:"waiting"`
	// UnderWay is how many uses it does now; for a software device an average.
	UnderWay int `json:"under_way"`
	// AtOnce is how many uses it does at a time; for a software device the number of processors.
	AtOnce int `json:"at_once"`
	// Capacity is how many uses a second it can do, of the kinds that it did lately. Left out
	// where it did none, and for a software device.
	Capacity float64 `json:"capacity,omitempty"`
}

// Restored says how many of the key versions that a device should hold are loaded.
type Restored struct {
	// Total is how many versions there are.
	Total int `json:"total"`
	// Done is how many of them it holds, proven since its node started.
	Done int `json:"done"`
	// Failed is how many could not be loaded or proven; each is tried again.
	Failed int `json:"failed"`
	// Unable is how many it cannot hold, because of their type or the way they are wrapped.
	// The devices of other nodes use them.
	Unable int `json:"unable"`
	// Full is true where the device had no room for another key at the last look. A key that
	// is not loaded then replaces the least used one when it is needed.
	Full bool `json:"full"`
}

// Devices is the list of devices.
type Devices struct {
	Devices []Device `json:"devices"`
}

// DeviceQuery names a node's device.
type DeviceQuery struct {
	// Node is a name, an ID or a unique prefix (of an ID, at least 4 characters); empty is
	// the node asked.
	Node string `query:"node"`
}

// DeviceDetails is what a node says about its own device now.
type DeviceDetails struct {
	Device
	// Label, Model and Firmware as the device gives them.
	Label    string `json:"label,omitempty"`
	Model    string `json:"model,omitempty"`
	Firmware string `json:"firmware,omitempty"`
	// Why says why its keys cannot be used now; empty where they can.
	Why string `json:"why,omitempty"`
	// Cause is Why for programs: "device_in_use", "device_storage", or empty.
	Cause Cause `json:"cause,omitempty" cbor:"-"` // members refuse unknown fields
	// LoggedIn is true where its PIN was accepted.
	LoggedIn bool `json:"logged_in"`
	// FreeSlots is how many more keys it has room for, at least; -1 where it cannot tell.
	FreeSlots int `json:"free_slots"`
	// UserTries and SOTries are how many wrong PINs and SO-PINs are left; -1 where it cannot
	// tell.
	UserTries int `json:"user_tries"`
	SOTries   int `json:"so_tries"`
	// Aside are objects that belong to no key that the cluster knows.
	Aside []AsideObject `json:"aside,omitempty"`
	// MoreAside is how many further ones, in higher slots, do not fit into the answer.
	MoreAside int `json:"more_aside,omitempty"`
	// Copies are objects of other programs whose keys are keys of the cluster too, as after an
	// adoption. They stay for these programs.
	Copies []AsideObject `json:"copies,omitempty"`
	// UnknownObjects is how many more objects may belong to no key. The node can tell only
	// when it has the cluster's state.
	UnknownObjects int `json:"unknown_objects,omitempty"`
}

// AsideObject is an object in a device that is left alone until an operator decides about it.
type AsideObject struct {
	// Slot in the device.
	Slot uint32 `json:"slot"`
	// Type of the key; empty where it is not known.
	Type string `json:"type,omitempty"`
	// Label that the device stores.
	Label string `json:"label,omitempty"`
	// Incarnation in which it was made; 0 where it is not known.
	Incarnation uint64 `json:"incarnation,omitempty"`
	// Why it is left alone.
	Why string `json:"why"`
}

// ReplaceRequest opens a provision ceremony for a blank device that replaces the node's last
// one.
type ReplaceRequest struct {
	// Node is a name, an ID or a unique prefix (of an ID, at least 4 characters).
	Node string `json:"node"`
	// Replaces is a member that is gone: name, ID or unique prefix. The reshare that follows
	// drops its share. Empty where the node itself survived.
	Replaces string `json:"replaces,omitempty"`
	// NewDKEK matters only while the DKEK is being replaced and keys are not rewrapped yet. The device then gets the
	// new DKEK, and makes keys. Otherwise it gets the former one, and loads the keys that there are.
	NewDKEK bool `json:"new_dkek,omitempty"`
	// AcceptOutage lets a rekey erase the device even if no other one serves its keys. It needs command version 12.
	AcceptOutage bool `json:"accept_outage,omitempty"`
	CeremonyTerms
}

// OperatorWord is an operator's signed order for one act on one node's device. That node
// checks the signature itself, against the operators that it has pinned, and trusts no node
// on the way.
type OperatorWord struct {
	// Statement is an fsm.DeviceStatement in the exact bytes that are signed. It names the
	// node, its device, the act and an expiry, and can be used once.
	Statement []byte `json:"statement,omitempty"`
	// Operator is the fingerprint of the signing key.
	Operator string `json:"operator,omitempty"`
	// Signature over Statement, in the domain of a device.
	Signature []byte `json:"signature,omitempty"`
}

// WipeRequest erases a device. Its keys are restored from their blobs only with the approval
// of operators.
type WipeRequest struct {
	// Node is a name, an ID or a unique prefix (of an ID, at least 4 characters).
	Node string `json:"node"`
	// Serial of the device, so that no other device is erased.
	Serial string `json:"serial"`
	// OperatorWord is not needed on the node's own socket.
	OperatorWord
}

// AsideRequest decides about an object that was quarantined. Its statement names the object
// and says whether to adopt or delete it.
type AsideRequest struct {
	// Node is a name, an ID or a unique prefix (of an ID, at least 4 characters).
	Node string `json:"node"`
	OperatorWord
}
