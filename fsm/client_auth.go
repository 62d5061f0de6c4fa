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

// clientAuthSince is the first command version in which a client can authenticate with a client
// token or a login, or have an expiry time.
const clientAuthSince = 11

// loginOptionsSince is the first command version in which a login can be changed, or have a
// discovery URL, a session length or claim patterns.
const loginOptionsSince = 12

// ClientAuth is the method by which a [Client] authenticates. It is fixed when the client is added.
//
// The method also determines the fingerprint that identifies the client. That is a hash of the
// client's public key, of its client token ([TokenFingerprint]) or of its login binding
// ([LoginBinding.Fingerprint]).
type ClientAuth string

// The authentication methods.
const (
	AuthKey   ClientAuth = ""      // the client proves possession of a private key in the TLS handshake
	AuthToken ClientAuth = "token" // the client sends a secret token
	AuthLogin ClientAuth = "login" // the client presents a JWT that satisfies its [LoginBinding]
)

// The limits and defaults of a [LoginBinding]. All nodes must enforce the same limits, so changing
// one requires a new command version.
const (
	MaxLoginClaims  = 16      // claims, whether exact or with patterns
	MaxLoginKeys    = 8       // issuer keys
	MaxLoginKeySize = 1 << 10 // bytes in one issuer key
	MaxLoginValues  = 32      // exact values and patterns, summed over all claims

	DefaultSessionSeconds = 15 * 60
	MinSessionSeconds     = 60
	MaxSessionSeconds     = 32 * 24 * 60 * 60
)

// TokenFingerprint returns the fingerprint of a client token. The hash includes a fixed label and
// the cluster's ID, so the result differs from the fingerprint of any key, and from that of the same
// token in another cluster.
//
// A rebuilt cluster has a new ID, but its clients still have their old tokens. To recognise them, a node
// also hashes a token with the IDs of the earlier clusters ([Cluster.RebuiltFrom]).
func TokenFingerprint(cluster dkek.ClusterID, token string) dkek.Fingerprint {
	const capacity = 128 // enough for a typical token, so that append need not reallocate
	input := append(make([]byte, 0, capacity), "keycustodian v1 client token\x00"...)
	input = append(input, cluster[:]...)
	input = append(input, token...)
	defer clear(input) // the buffer holds a copy of the secret token
	return sha256.Sum256(input)
}

// LoginBinding specifies which JWTs can log in as a client. The state machine only validates and
// stores the binding; the node that receives a JWT verifies it.
//
// The fields must match those of api.LoginBinding, because callers convert between the two types.
type LoginBinding struct {
	// The JWT's iss claim must equal Issuer, and its aud claim must include Audience.
	Issuer   string `cbor:"1,keyasint"`
	Audience string `cbor:"2,keyasint"`

	// Claims maps the names of further claims to the exact values that they must have. A name that
	// begins with "/" is a JSON pointer.
	Claims map[string]string `cbor:"3,keyasint"`

	// Exactly one of Keys, JWKSURL and DiscoveryURL must be set, as the source of the issuer's public
	// keys. Keys lists them directly, each as a DER SubjectPublicKeyInfo. JWKSURL is the address of
	// the issuer's JSON Web Key Set. DiscoveryURL locates the issuer's OpenID configuration, and
	// requires command version 12.
	Keys         [][]byte `cbor:"4,keyasint,omitempty"`
	JWKSURL      string   `cbor:"5,keyasint,omitempty"`
	DiscoveryURL string   `cbor:"6,keyasint,omitempty"`

	// SessionSeconds is the lifetime of the session that a login creates. Zero means
	// [DefaultSessionSeconds]. Other values require command version 12.
	SessionSeconds int64 `cbor:"7,keyasint,omitempty"`

	// ClaimPatterns maps claim names to patterns. Each of these claims must match one of its
	// patterns, as defined by [MatchesClaim]. If the claim is a list, one matching item is enough.
	// Patterns require command version 12.
	ClaimPatterns map[string][]string `cbor:"8,keyasint,omitempty"`
}

// HasOptions reports whether the binding uses a field that requires [loginOptionsSince]. It returns
// false if l is nil.
func (l *LoginBinding) HasOptions() bool {
	if l == nil {
		return false
	}
	return l.DiscoveryURL != "" || l.SessionSeconds != 0 || len(l.ClaimPatterns) > 0
}

// Fingerprint returns the hash of the binding. A client that is added with this binding has the
// hash as its fingerprint, and retains that fingerprint if the binding is changed later.
func (l *LoginBinding) Fingerprint() dkek.Fingerprint {
	encoded, _ := marshalCanonical(l) // encoding this type cannot fail
	return sha256.Sum256(append([]byte("keycustodian v1 client login\x00"), encoded...))
}

// ClaimNames returns the names in l.Claims, sorted.
func (l *LoginBinding) ClaimNames() []string { return slices.Sorted(maps.Keys(l.Claims)) }

// Validate returns an [Error] if the binding is invalid. It is for programs that check a binding before
// they submit it, and omits the checks that depend on the cluster's state.
//
// Its errors are those of the state machine, with one exception. For claim patterns that would admit every user of
// the issuer, [errPatternsTooBroad] suggests the pattern "repo:acme/*". That does not match newer GitHub
// repositories, whose subjects contain IDs, so Validate returns different advice.
func (l *LoginBinding) Validate() error {
	switch err := l.validate(); err {
	case nil:
		return nil
	case errPatternsTooBroad:
		return refuse(BadRequest, "the claim patterns would admit anybody who gets a JWT from the issuer: "+
			"specify an owner, a namespace or a group, such as repository_owner_id at GitHub or namespace_id at GitLab")
	default:
		return err
	}
}

// validate checks that the binding is complete and within the limits, and that its claims are not
// recognisably too broad.
func (l *LoginBinding) validate() *Error {
	claimCount := len(l.Claims) + len(l.ClaimPatterns)
	hasKeys := len(l.Keys) > 0
	hasJWKS := l.JWKSURL != ""
	hasDiscovery := l.DiscoveryURL != ""
	switch {
	case l.Issuer == "" || l.Audience == "" || claimCount == 0:
		return refuse(BadRequest, "a login requires an issuer, an audience and a claim such as sub, "+
			"because the issuer may also sign JWTs for other users and services")
	case claimCount > MaxLoginClaims || len(l.Keys) > MaxLoginKeys:
		return refuse(BadRequest, "a login can have at most %d claims and %d issuer keys", MaxLoginClaims, MaxLoginKeys)
	case hasDiscovery && (hasKeys || hasJWKS):
		return refuse(BadRequest, "a login with a discovery URL cannot also have issuer keys or a JWKS URL")
	case hasDiscovery && !strings.HasPrefix(l.DiscoveryURL, "https://"):
		return refuse(BadRequest, "the discovery URL must begin with https://")
	case l.SessionSeconds != 0 && (l.SessionSeconds < MinSessionSeconds || l.SessionSeconds > MaxSessionSeconds):
		return refuse(BadRequest, "the session duration must be between 1 minute and 32 days")
	case !hasDiscovery && hasKeys == hasJWKS: // both are set, or neither
		return refuse(BadRequest, "a login requires either the issuer's keys or its JWKS URL, but not both")
	case hasJWKS && !strings.HasPrefix(l.JWKSURL, "https://"):
		return refuse(BadRequest, "the JWKS URL must begin with https://")
	case slices.ContainsFunc(l.Keys, func(key []byte) bool { return len(key) == 0 || len(key) > MaxLoginKeySize }):
		return refuse(BadRequest, "an issuer's key must be 1 to %d bytes long", MaxLoginKeySize)
	}

	// The claims are checked in sorted order, so that every node reports the same error.
	for _, name := range l.ClaimNames() {
		if err := validateClaim(name, l.Claims[name]); err != nil {
			return err
		}
	}
	return cmp.Or( // the first error, if any
		validateText("issuer", l.Issuer, MaxShortTextLen),
		validateText("audience", l.Audience, MaxShortTextLen),
		validateText("JWKS URL", l.JWKSURL, MaxReasonLen),
		validateText("discovery URL", l.DiscoveryURL, MaxReasonLen),
		l.validatePatterns())
}

// validateClaim checks the name of a claim together with its exact value or one of its patterns. It
// refuses an empty name or value, and the claims iss, aud, exp, nbf and iat, which identify no caller.
func validateClaim(name, value string) *Error {
	if err := validateText("a claim's name", name, MaxKeyNameLen); err != nil {
		return err
	}
	if err := validateText("a claim", value, MaxShortTextLen); err != nil {
		return err
	}
	nonIdentifying := []string{"", "iss", "aud", "exp", "nbf", "iat"}
	if value == "" || slices.Contains(nonIdentifying, strings.TrimPrefix(name, "/")) {
		return refuse(BadRequest,
			"invalid claim %.40q: specify a claim that identifies the caller, such as sub, with a non-empty value",
			name)
	}
	return nil
}

// validateClientAuth checks that a client's role, fingerprint and login binding are consistent with
// its authentication method, and that the binding, if there is one, is valid.
func validateClientAuth(auth ClientAuth, role Role, fingerprint dkek.Fingerprint, login *LoginBinding) *Error {
	switch {
	case auth != AuthKey && auth != AuthToken && auth != AuthLogin:
		return refuse(BadRequest, "unknown kind of client %.40q: must be %s, %s, or empty for a client with a key",
			auth, AuthToken, AuthLogin)
	case auth != AuthKey && role != RoleUser:
		return refuse(BadRequest, "a %s can only have the role %s: other roles require a client with a key",
			auth, RoleUser)
	case (auth == AuthLogin) != (login != nil):
		return refuse(BadRequest,
			"malformed request: a login must be bound to a JWT issuer, and other kinds of client must not be")
	case login == nil:
		return nil
	case login.Fingerprint() != fingerprint:
		return refuse(BadRequest,
			"malformed request: invalid login: the client's fingerprint does not match its issuer settings")
	}
	return login.validate()
}

// auditAttrs describes the binding for an audit record, omitting empty values. It returns nil if l
// is nil.
func (l *LoginBinding) auditAttrs() auditAttrs {
	if l == nil {
		return nil
	}
	attrs := newAttrs("issuer", l.Issuer).
		with("audience", l.Audience).
		with("jwks_url", l.JWKSURL).
		with("discovery_url", l.DiscoveryURL).
		with("session_seconds", valueIf(l.SessionSeconds != 0, strconv.FormatInt(l.SessionSeconds, 10)))
	for _, name := range l.ClaimNames() {
		attrs = attrs.with("claim", name+"="+l.Claims[name])
	}
	for _, name := range l.PatternNames() {
		for _, pattern := range l.ClaimPatterns[name] {
			attrs = attrs.with("claim_pattern", name+"="+pattern)
		}
	}
	for _, key := range l.Keys {
		attrs = attrs.with("issuer_key", FingerprintOf(key).String())
	}
	return attrs
}

// AuthOf returns the authentication method of the client with the given fingerprint. For any other
// fingerprint, such as that of an operator or a member, it returns [AuthKey].
func (v *View) AuthOf(fingerprint dkek.Fingerprint) ClientAuth {
	if client, ok := v.Client(fingerprint); ok {
		return client.Auth
	}
	return AuthKey
}
