package api

import "time"

// Availability reports on which members applications can use keys.
type Availability struct {
	// Working is the number of members that are known to serve key operations, including those that forward them.
	Working int `json:"working"`
	// Until is the earliest deadline that a working member has reported. It is omitted if there is none.
	Until time.Time `json:"until,omitzero"`
	// UnservedVersions is the number of key versions for which no working member is known to have a suitable device.
	UnservedVersions int `json:"unserved_versions,omitempty"`
	// Nodes has an entry for each member. It is empty if the members are not known.
	Nodes []NodeAvailability `json:"nodes,omitempty"`
}

// NodeAvailability reports whether one member serves key operations.
type NodeAvailability struct {
	// ID is the member's node ID.
	ID string `json:"id"`
	// Name is the member's name.
	Name string `json:"name"`
	// State is "working", "forwarding" (to other members, because its own device is unusable), "failing",
	// "unreachable" or "unknown". An unreachable member may still serve the applications that can reach it.
	State string `json:"state"`
	// Until is when the member will stop serving key operations, unless a quorum confirms its state before then. It is
	// omitted in normal operation.
	Until time.Time `json:"until,omitzero"`
}

// These are the values of NodeAvailability.State.
const (
	KeysWorking     = "working"     // the member serves key operations with its own device
	KeysForwarding  = "forwarding"  // it uses other members' devices, except for keys with a rule or a client list
	KeysFailing     = "failing"     // it refuses key operations, or has no device for them
	KeysUnreachable = "unreachable" // it does not respond
	KeysUnknown     = "unknown"     // it responds, but does not report enough
)
