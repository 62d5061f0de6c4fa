package api

import "time"

// These are the values of Health.State. The seal secret encrypts a node's secrets on disk, and the PIN unlocks its
// device.
const (
	StateOpen    = "open"    // the node is operational
	StateSealed  = "sealed"  // the seal secret or PIN is missing, or the log has an unsupported command
	StateUnready = "unready" // the node is not in a cluster yet, or has no DKEK
)

// Health is the status that a node reports without authentication. It contains nothing that
// helps an attacker.
type Health struct {
	// State is "open", "sealed" or "unready".
	State string `json:"state"`
	// Ready is true if the node can use keys, and has caught up with the changes that it missed.
	Ready bool `json:"ready"`
	// Quorum is true if the node is in contact with a majority of the voters.
	Quorum bool `json:"quorum"`
	// Missing describes what a sealed or unready node is waiting for.
	Missing string `json:"missing,omitempty"`
	// Cause is the machine-readable form of Missing: "starting", "fenced", "held", "sink_missing", or empty.
	Cause Cause `json:"cause,omitempty"`
	// Version is the program's version.
	Version string `json:"version"`
}

// Identity is what the cluster knows about a caller.
type Identity struct {
	// Fingerprint identifies the caller's key. It is empty on the Unix socket.
	Fingerprint string `json:"fingerprint,omitempty"`
	// Role is the caller's role, such as "operator", "user", "auditor" or "socket".
	Role Who `json:"role"`
	// Name is the name under which the caller is registered.
	Name string `json:"name,omitempty"`
	// EndsAt is when the client's permissions expire. It is omitted if they do not.
	EndsAt *time.Time `json:"ends_at,omitempty"`
	// Prefixes are the key name prefixes of a user.
	Prefixes []string `json:"prefixes,omitempty"`
	// Verbs are what a user may do under its prefixes.
	Verbs []Verb `json:"verbs,omitempty"`
	// ClusterOrigin is set in a rebuilt cluster, and is the ID of the original cluster. The agent, which offers the
	// cluster's keys to local programs as a PKCS #11 token, derives the token's serial number from it, so that a
	// rebuild does not change that number. The field is absent if it would equal the cluster's own ID.
	ClusterOrigin string `json:"cluster_origin,omitempty"`
	// Rebuilding is true until a rebuild has ended. ClusterOrigin is not known before that.
	Rebuilding bool `json:"rebuilding,omitempty"`
	// CommandVersion is the cluster's command version, as far as this node knows.
	CommandVersion uint64 `json:"command_version,omitempty"`
}
