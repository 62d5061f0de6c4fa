package api

import "time"

// ClientSetRequest changes the rights of a user, and keeps its other limits. The cluster first replaces, then
// removes, then adds. One prefix and one verb must be left.
type ClientSetRequest struct {
	// Client is a name or a fingerprint.
	Client string `json:"client"`
	// Prefixes replace all its prefixes; none keeps them. "" is every key.
	Prefixes []string `json:"prefixes,omitempty"`
	// Verbs replace all its verbs; none keeps them.
	Verbs []Verb `json:"verbs,omitempty"`
	// AddPrefixes are prefixes that it gets.
	AddPrefixes []string `json:"add_prefixes,omitempty"`
	// AddVerbs are verbs that it gets.
	AddVerbs []Verb `json:"add_verbs,omitempty"`
	// RemovePrefixes are prefixes that it loses. It must have each of them.
	RemovePrefixes []string `json:"remove_prefixes,omitempty"`
	// RemoveVerbs are verbs that it loses.
	RemoveVerbs []Verb `json:"remove_verbs,omitempty"`
	// Limits are set in the same step. Each replaces the limit with the same Keys, or removes it if it has no count
	// and no hours. They need command version 11.
	Limits []Limit `json:"limits,omitempty"`
	// EndsAt moves the end of a client of any role, also of one that has ended. It needs command version 11.
	EndsAt *time.Time `json:"ends_at,omitempty"`
	// ValidForSeconds, in place of EndsAt, counts from when the change is made, which is after any approvals.
	ValidForSeconds int64 `json:"valid_for_seconds,omitempty"`
	// Forever, in place of both, removes the end.
	Forever bool `json:"forever,omitempty"`
	// Login changes a login. It keeps its fingerprint. A shorter session length ends all its sessions.
	// This needs command version 12.
	Login *LoginChange `json:"login,omitempty"`
}

// LoginChange has the terms of a LoginBinding that can be changed. At most one of the first three is set, and
// replaces whichever of them the login has.
type LoginChange struct {
	// Keys are up to 8 keys of the issuer, each a DER SubjectPublicKeyInfo.
	Keys [][]byte `json:"keys,omitempty"`
	// JWKSURL is the https address of the issuer's keys.
	JWKSURL string `json:"jwks_url,omitempty"`
	// DiscoveryURL is the https address of the issuer's OpenID configuration.
	DiscoveryURL string `json:"discovery_url,omitempty"`
	// SessionSeconds is how long new sessions last. Zero is 15 minutes. If it is absent, the length stays.
	SessionSeconds *int64 `json:"session_seconds,omitempty"`
}

// ClientChange is a client before and after a change of its rights.
type ClientChange struct {
	// Before is the client when the request arrived. For a repeated request it has the change already.
	Before Client `json:"before"`
	// After is the client now.
	After Client `json:"after"`
	// AuditPending is set if rights were taken away although a required audit sink fails.
	AuditPending bool `json:"audit_pending,omitempty"`
}
