package fsm

import (
	"cmp"
	"crypto/sha256"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
)

// ClientAuthSince is the first command version in which a client can be a token or a login, or have an end.
const ClientAuthSince = 11

// LoginOptionsSince is the first command version in which a login can have a discovery address, a session length or
// claim patterns, or be changed.
const LoginOptionsSince = 12

// ClientAuth is how a client proves who it is. It never changes.
type ClientAuth string

const (
	AuthKey   ClientAuth = ""      // a private key, in the TLS handshake
	AuthToken ClientAuth = "token" // a secret that it sends
	AuthLogin ClientAuth = "login" // a JWT that meets its [LoginBinding]
)

// Bounds of a [LoginBinding]. A larger value needs a new command version.
const (
	MaxLoginClaims  = 16
	MaxLoginKeys    = 8
	MaxLoginKeySize = 1 << 10 // bytes of one of them
	MaxLoginValues  = 32      // exact values and patterns of all claims

	DefaultSessionSeconds = 15 * 60
	MinSessionSeconds     = 60
	MaxSessionSeconds     = 32 * 24 * 60 * 60
)

// TokenFingerprint returns the fingerprint of a client's token. It is never that of a key, or of the same token in
// another cluster: see [Cluster.RebuiltFrom].
func TokenFingerprint(cluster dkek.ClusterID, token string) dkek.Fingerprint {
	hashed := append(make([]byte, 0, 128), "keycustodian v1 client token\x00"...)
	hashed = append(append(hashed, cluster[:]...), token...)
	defer clear(hashed)
	return sha256.Sum256(hashed)
}

// LoginBinding says which JWTs log in as a client. The state only stores it: the nodes verify the JWTs. It has the
// fields of api.LoginBinding, so that each converts to the other.
type LoginBinding struct {
	Issuer   string `cbor:"1,keyasint"`
	Audience string `cbor:"2,keyasint"`
	// Claims must all have exactly these values. A name that begins with "/" is a JSON pointer.
	Claims map[string]string `cbor:"3,keyasint"`
	// Keys are the issuer's, each a DER SubjectPublicKeyInfo. Exactly one of Keys, JWKSURL and DiscoveryURL is set.
	Keys    [][]byte `cbor:"4,keyasint,omitempty"`
	JWKSURL string   `cbor:"5,keyasint,omitempty"`
	// DiscoveryURL leads to the issuer's OpenID configuration. Since version 12, as are the following.
	DiscoveryURL string `cbor:"6,keyasint,omitempty"`
	// SessionSeconds is how long a session lasts. Zero is 15 minutes.
	SessionSeconds int64 `cbor:"7,keyasint,omitempty"`
	// ClaimPatterns are further claims. Each, or an item of it if it is a list, must satisfy [MatchesClaim].
	ClaimPatterns map[string][]string `cbor:"8,keyasint,omitempty"`
}

// HasOptions reports whether the binding needs [LoginOptionsSince]. l may be nil.
func (l *LoginBinding) HasOptions() bool {
	return l != nil && (l.DiscoveryURL != "" || l.SessionSeconds != 0 || len(l.ClaimPatterns) > 0)
}

// Fingerprint returns the fingerprint of a client that is added with this binding.
func (l *LoginBinding) Fingerprint() dkek.Fingerprint {
	encoded, _ := marshalCanonical(l) // none of its fields can fail to encode
	return sha256.Sum256(append([]byte("keycustodian v1 client login\x00"), encoded...))
}

// ClaimNames returns the names of the claims, ascending.
func (l *LoginBinding) ClaimNames() []string { return slices.Sorted(maps.Keys(l.Claims)) }

// Validate returns the [Error] with which the state would refuse the binding, or nil.
func (l *LoginBinding) Validate() error {
	switch err := l.validate(); err {
	case nil:
		return nil
	case errPatternsTooBroad:
		return refuse(BadRequest, "these patterns admit anybody who gets a JWT from the issuer: "+
			"name an owner, a namespace or a group, such as repository_owner_id at GitHub or namespace_id at GitLab")
	default:
		return err
	}
}

func (l *LoginBinding) validate() *Error {
	switch claims := len(l.Claims) + len(l.ClaimPatterns); {
	case l.Issuer == "" || l.Audience == "" || claims == 0:
		return refuse(BadRequest, "a login needs an issuer, an audience and a claim such as sub: "+
			"an issuer may sign for others too")
	case claims > MaxLoginClaims || len(l.Keys) > MaxLoginKeys:
		return refuse(BadRequest, "a login has at most %d claims and %d keys", MaxLoginClaims, MaxLoginKeys)
	case l.DiscoveryURL != "" && (len(l.Keys) > 0 || l.JWKSURL != ""):
		return refuse(BadRequest, "a login with a discovery address has neither keys nor a JWKS address")
	case l.DiscoveryURL != "" && !strings.HasPrefix(l.DiscoveryURL, "https://"):
		return refuse(BadRequest, "a discovery address begins with https://")
	case l.SessionSeconds != 0 && (l.SessionSeconds < MinSessionSeconds || l.SessionSeconds > MaxSessionSeconds):
		return refuse(BadRequest, "a session lasts from 1 minute to 32 days")
	case l.DiscoveryURL == "" && (len(l.Keys) == 0) == (l.JWKSURL == ""):
		return refuse(BadRequest, "a login needs either the issuer's keys or its JWKS address")
	case l.JWKSURL != "" && !strings.HasPrefix(l.JWKSURL, "https://"):
		return refuse(BadRequest, "a JWKS address begins with https://")
	case slices.ContainsFunc(l.Keys, func(key []byte) bool { return len(key) == 0 || len(key) > MaxLoginKeySize }):
		return refuse(BadRequest, "an issuer's key has 1 to %d bytes", MaxLoginKeySize)
	}
	for _, name := range l.ClaimNames() {
		if err := validateClaim(name, l.Claims[name]); err != nil {
			return err
		}
	}
	return cmp.Or(validateText("issuer", l.Issuer, MaxShortTextLen), validateText("audience", l.Audience, MaxShortTextLen),
		validateText("JWKS address", l.JWKSURL, MaxReasonLen), validateText("discovery address", l.DiscoveryURL, MaxReasonLen),
		l.validatePatterns())
}

func validateClaim(name, value string) *Error {
	if err := cmp.Or(validateText("a claim's name", name, MaxKeyNameLen), validateText("a claim", value, MaxShortTextLen)); err != nil {
		return err
	}
	common := []string{"", "iss", "aud", "exp", "nbf", "iat"}
	if value == "" || slices.Contains(common, strings.TrimPrefix(name, "/")) {
		return refuse(BadRequest, "claim %.40q: want one that identifies the caller, such as sub, and a value", name)
	}
	return nil
}

// validateClientAuth checks that a client's role, fingerprint and binding fit the way in which it proves who it is.
func validateClientAuth(auth ClientAuth, role Role, f dkek.Fingerprint, login *LoginBinding) *Error {
	switch {
	case auth != AuthKey && auth != AuthToken && auth != AuthLogin:
		return refuse(BadRequest, "unknown kind of client %.40q: %s, %s, or none for a key", auth, AuthToken, AuthLogin)
	case auth != AuthKey && role != RoleUser:
		return refuse(BadRequest, "a %s can only have the role %s: the other roles need a key", auth, RoleUser)
	case (auth == AuthLogin) != (login != nil):
		return refuse(BadRequest, "a login needs a binding to an issuer, and no other client has one")
	case login == nil:
		return nil
	case login.Fingerprint() != f:
		return refuse(BadRequest, "the fingerprint is not that of the login's binding")
	}
	return login.validate()
}

func (l *LoginBinding) auditAttrs() auditAttrs {
	if l == nil {
		return nil
	}
	f := newAttrs("issuer", l.Issuer).with("audience", l.Audience).with("jwks_url", l.JWKSURL).
		with("discovery_url", l.DiscoveryURL).
		with("session_seconds", valueIf(l.SessionSeconds != 0, strconv.FormatInt(l.SessionSeconds, 10)))
	for _, name := range l.ClaimNames() {
		f = f.with("claim", name+"="+l.Claims[name])
	}
	for _, name := range l.PatternNames() {
		for _, pattern := range l.ClaimPatterns[name] {
			f = f.with("claim_pattern", name+"="+pattern)
		}
	}
	for _, key := range l.Keys {
		f = f.with("issuer_key", FingerprintOf(key).String())
	}
	return f
}

// AuthOf returns how the owner of a fingerprint proves who it is: by a key, unless it is a token or a login.
func (v *View) AuthOf(f dkek.Fingerprint) ClientAuth {
	if c, ok := v.Client(f); ok {
		return c.Auth
	}
	return AuthKey
}
