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

// LoginBinding says which JWTs log in as a client. It cannot be changed, and no two clients have the same.
type LoginBinding struct {
	// Issuer is the value of the claim iss.
	Issuer string `json:"issuer"`
	// Audience must be in the claim aud.
	Audience string `json:"audience"`
	// Claims must all have exactly these values; one to 16. A name that begins with "/" is a JSON pointer.
	Claims map[string]string `json:"claims"`
	// Keys are up to 8 keys of the issuer, each a DER SubjectPublicKeyInfo. Either they or JWKSURL are set.
	Keys [][]byte `json:"keys,omitempty"`
	// JWKSURL is the https address from which each node fetches the issuer's keys.
	JWKSURL string `json:"jwks_url,omitempty"`
}
