package api

import "time"

// Health states.
const (
	StateOpen    = "open"    // works
	StateSealed  = "sealed"  // lacks its seal secret or PIN, or met a command that it does not know
	StateUnready = "unready" // not in a cluster yet, or without a DKEK
)

// Health is what a node says about itself to anybody. It holds nothing that
// helps an attacker.
type Health struct {
	// State is "open", "sealed" or "unready".
	State string `json:"state"`
	// Ready is true where the node can use keys, and has applied what the cluster did while
	// it was away.
	Ready bool `json:"ready"`
	// Quorum is true where the node hears from a majority of voters.
	Quorum bool `json:"quorum"`
	// Missing says what a sealed or unready node waits for.
	Missing string `json:"missing,omitempty"`
	// Cause is Missing for programs: "starting", "fenced", "sink_missing", or empty.
	Cause Cause `json:"cause,omitempty"`
	// Version is the program's version.
	Version string `json:"version"`
}

// Identity is what the cluster knows about a caller.
type Identity struct {
	// Fingerprint of the caller's key; empty on the socket.
	Fingerprint string `json:"fingerprint,omitempty"`
	// Role is "operator", "user", "auditor" or "socket".
	Role Who `json:"role"`
	// Name that operators gave the caller.
	Name string `json:"name,omitempty"`
	// EndsAt is the time from which the client has no rights; absent if it has no end.
	EndsAt *time.Time `json:"ends_at,omitempty"`
	// Prefixes are the key name prefixes of a user.
	Prefixes []string `json:"prefixes,omitempty"`
	// Verbs are what a user may do under its prefixes.
	Verbs []Verb `json:"verbs,omitempty"`
	// ClusterOrigin is the ID of the earlier cluster whose identity this rebuilt cluster continues. The agent derives
	// the serial number of its PKCS #11 token from it. It is absent if that is the cluster's own ID.
	ClusterOrigin string `json:"cluster_origin,omitempty"`
	// Rebuilding is true until a rebuild has ended. ClusterOrigin is not known before that.
	Rebuilding bool `json:"rebuilding,omitempty"`
}
