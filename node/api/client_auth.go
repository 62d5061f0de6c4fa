package api

// ClientAuth is a client's authentication method. It is empty for a client that authenticates with a key.
type ClientAuth string

// Only clients with a key can use this API. The others use a node's Vault-compatible Transit port, and always have
// the role user.
const (
	AuthKey   ClientAuth = ""
	AuthToken ClientAuth = "token"
	AuthLogin ClientAuth = "login"
)

// These are the prefixes of the credentials that a node's Transit port accepts.
const (
	ClientTokenPrefix = "kct1." // a client's token
	SessionPrefix     = "kcs1." // the result of a login
)

// LoginBinding specifies which JSON Web Tokens (JWTs) can log in as a client. Each client's binding is unique.
type LoginBinding struct {
	// Issuer is the value of the claim iss.
	Issuer string `json:"issuer"`
	// Audience must be in the claim aud.
	Audience string `json:"audience"`
	// Claims must all have exactly these values. A name that begins with "/" is a JSON pointer. Claims and
	// ClaimPatterns together must specify 1 to 16 claims, with up to 32 values and patterns.
	Claims map[string]string `json:"claims"`
	// Keys are up to 8 keys of the issuer, each a DER SubjectPublicKeyInfo. Exactly one of Keys, JWKSURL and
	// DiscoveryURL is set.
	Keys [][]byte `json:"keys,omitempty"`
	// JWKSURL is the https address from which each node fetches the issuer's keys.
	JWKSURL string `json:"jwks_url,omitempty"`
	// DiscoveryURL is the https address at which each node finds the issuer's OpenID configuration, which names the
	// address of its keys.
	DiscoveryURL string `json:"discovery_url,omitempty"`
	// SessionSeconds is the lifetime of a session, from 1 minute to 32 days. Zero means 15 minutes.
	SessionSeconds int64 `json:"session_seconds,omitempty"`
	// ClaimPatterns are further claims. Each must match one of its patterns, or be a list with an item that does. In a
	// pattern, "*" matches any text, including "/" and ":". A claim's patterns must be distinct and in ascending order.
	ClaimPatterns map[string][]string `json:"claim_patterns,omitempty"`
}
