package api

import "time"

// LastUses says who last used a key, as far as the present members remember it. It is each member's own word, by its own
// clock. Uses of a public key outside the cluster are not seen.
type LastUses struct {
	Key string `json:"key"`
	// Used has the last successful use of each version, the newest first.
	Used []LastUse `json:"used"`
	// Refused has the last request for each version that came while it was not enabled, the newest first.
	Refused []LastUse `json:"refused"`
	// Since is the time from which all members that answered have noted uses. A member that has crashed lacks those just before the crash.
	Since time.Time `json:"since"`
	// Silent names the members that did not answer. Their uses are missing.
	Silent []string `json:"silent,omitempty"`
	// Older names the members whose release notes no uses. Their uses are missing.
	Older []string `json:"older,omitempty"`
}

// LastUse is a caller's request for one version of a key.
type LastUse struct {
	Version uint32    `json:"version"`
	At      time.Time `json:"at"`
	// Caller is the name that the caller had at that time.
	Caller string `json:"caller"`
	// Role is "operator", "client", or "member" for a program that embeds a node.
	Role string `json:"role"`
	Verb Verb   `json:"verb"`
	// Node is the name of the member that was asked.
	Node string `json:"node"`
}
