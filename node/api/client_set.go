package api

import "time"

// ClientSetRequest changes a client's permissions or expiry. Only a client with the role user has permissions: verbs
// (actions), which apply to the keys whose names start with one of its prefixes. The cluster applies replacements
// first, then removals, then additions. At least one prefix and one verb must remain.
type ClientSetRequest struct {
	// Client is a name or a fingerprint.
	Client string `json:"client"`
	// Prefixes, if not empty, replaces all of the client's key name prefixes. The prefix "" matches every key.
	Prefixes []string `json:"prefixes,omitempty"`
	// Verbs, if not empty, replaces all of the client's verbs.
	Verbs []Verb `json:"verbs,omitempty"`
	// AddPrefixes are the prefixes to grant.
	AddPrefixes []string `json:"add_prefixes,omitempty"`
	// AddVerbs are the verbs to grant.
	AddVerbs []Verb `json:"add_verbs,omitempty"`
	// RemovePrefixes are the prefixes to revoke. The client must have each of them.
	RemovePrefixes []string `json:"remove_prefixes,omitempty"`
	// RemoveVerbs are the verbs to revoke.
	RemoveVerbs []Verb `json:"remove_verbs,omitempty"`
	// Limits restrict how often and when the client uses keys. Each entry replaces the limit with the same Keys, and an
	// entry with neither a count nor hours removes that limit. Other limits are unchanged.
	Limits []Limit `json:"limits,omitempty"`
	// EndsAt sets the expiry of a client of any role, even if it has already expired.
	EndsAt *time.Time `json:"ends_at,omitempty"`
	// ValidForSeconds is an alternative to EndsAt. It counts from when the change is applied, after any approvals.
	ValidForSeconds int64 `json:"valid_for_seconds,omitempty"`
	// Forever removes the expiry. It is an alternative to EndsAt and ValidForSeconds.
	Forever bool `json:"forever,omitempty"`
	// Login changes the settings of a login, which retains its fingerprint. Shortening the session lifetime ends all of
	// the login's sessions.
	Login *LoginChange `json:"login,omitempty"`
}

// LoginChange contains the settings of a LoginBinding that can be changed. At most one of Keys, JWKSURL and
// DiscoveryURL may be set, and it replaces whichever of the three the login has.
type LoginChange struct {
	// Keys are up to 8 keys of the issuer, each a DER SubjectPublicKeyInfo.
	Keys [][]byte `json:"keys,omitempty"`
	// JWKSURL is the https address of the issuer's keys.
	JWKSURL string `json:"jwks_url,omitempty"`
	// DiscoveryURL is the https address of the issuer's OpenID configuration.
	DiscoveryURL string `json:"discovery_url,omitempty"`
	// SessionSeconds is the lifetime of new sessions. Zero means 15 minutes. If omitted, the lifetime is unchanged.
	SessionSeconds *int64 `json:"session_seconds,omitempty"`
}

// ClientChange shows a client before and after a change of its permissions.
type ClientChange struct {
	// Before is the client as it was when the request arrived. For a repeated request, it already includes the change.
	Before Client `json:"before"`
	// After is the client now.
	After Client `json:"after"`
	// AuditPending is true if permissions were revoked although a required audit sink is failing.
	AuditPending bool `json:"audit_pending,omitempty"`
}
