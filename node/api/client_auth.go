package api

// ClientAuth is how a client proves who it is. It is empty for a client with a key.
type ClientAuth string

// Only clients with a key can use this API. The others use a node's Transit port, and are always users.
const (
	AuthKey   ClientAuth = ""
	AuthToken ClientAuth = "token"
	AuthLogin ClientAuth = "login"
)

// How the secrets begin that a node's Transit port takes.
const (
	ClientTokenPrefix = "kct1." // a client's token
	SessionPrefix     = "kcs1." // the result of a login
)

// LoginBinding says which JWTs log in as a client. No two clients have the same.
type LoginBinding struct {
	// Issuer is the value of the claim iss.
	Issuer string `json:"issuer"`
	// Audience must be in the claim aud.
	Audience string `json:"audience"`
	// Claims must all have exactly these values. A name that begins with "/" is a JSON pointer. With those of
	// ClaimPatterns, a login has one to 16 claims, and up to 32 values and patterns.
	Claims map[string]string `json:"claims"`
	// Keys are up to 8 keys of the issuer, each a DER SubjectPublicKeyInfo. Exactly one of Keys, JWKSURL and
	// DiscoveryURL is set.
	Keys [][]byte `json:"keys,omitempty"`
	// JWKSURL is the https address from which each node fetches the issuer's keys.
	JWKSURL string `json:"jwks_url,omitempty"`
	// DiscoveryURL is the https address at which each node finds the issuer's OpenID configuration, which names the
	// address of its keys. It needs command version 12.
	DiscoveryURL string `json:"discovery_url,omitempty"`
	// SessionSeconds is how long a session lasts, from 1 minute to 32 days. Zero is 15 minutes, and any other value
	// needs command version 12.
	SessionSeconds int64 `json:"session_seconds,omitempty"`
	// ClaimPatterns are further claims. Each must match one of its patterns, or be a list with an item that does. In
	// a pattern, "*" stands for any text, including "/" and ":". A claim's patterns are distinct and ascending. They
	// need command version 12.
	ClaimPatterns map[string][]string `json:"claim_patterns,omitempty"`
}
