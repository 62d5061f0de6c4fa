package api

import "time"

// LastUses reports who last used a key, according to the current members. Their reports are not verified, and each
// member uses its own clock. Operations with the public key outside the cluster are not included.
type LastUses struct {
	Key string `json:"key"`
	// Used lists the last successful operation with each version, newest first.
	Used []LastUse `json:"used"`
	// Refused lists, for each version, the last request that arrived while it was not enabled, newest first.
	Refused []LastUse `json:"refused"`
	// Since is the time from which all responding members have recorded operations. A crash loses a member's most
	// recent records.
	Since time.Time `json:"since"`
	// Silent names the members that did not respond. Their operations are missing.
	Silent []string `json:"silent,omitempty"`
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
	// Node is the name of the member that received the request.
	Node string `json:"node"`
}
