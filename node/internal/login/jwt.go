package login

import (
	"context"
	"crypto/x509"
	"fmt"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/json" // unlike encoding/json, it is case-sensitive and rejects duplicates
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/keys/issuerkeys"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// This file checks a JWT against a role, the client that a caller logs in as. The role's binding specifies the issuer,
// the audience and the required claims. It either contains the issuer's public keys (pinned keys), or has a URL from
// which each node fetches and caches them (a key set).

const (
	maxJWTSize    = 16 << 10
	maxSubjectLen = 256
	maxClockSkew  = time.Minute // the tolerated difference between the issuer's clock and this node's
)

var algorithms = []jose.SignatureAlgorithm{jose.RS256, jose.PS256, jose.ES256, jose.ES384, jose.EdDSA}

// parseJWT parses a JWT without verifying it. Its errors do not depend on the role, and so reveal nothing about it.
func parseJWT(token string) (*jose.JSONWebSignature, error) {
	if len(token) > maxJWTSize {
		return nil, forbidden("the JWT is longer than 16 KiB: configure the issuer to include fewer claims")
	}
	signed, err := jose.ParseSignedCompact(strings.TrimSpace(token), algorithms)
	if err != nil { // err is not passed on, because it may quote part of the JWT
		return nil, forbidden("the token is not a JWT signed with RS256, PS256, ES256, ES384 or EdDSA")
	}
	return signed, nil
}

// verifySignature returns the payload of a JWT if one of the binding's keys has signed it, and errUnverified if none
// has. It may fetch the issuer's key set. Keys and URLs in the JWT's header are ignored.
func (l *Manager) verifySignature(
	ctx context.Context, binding *fsm.LoginBinding, signed *jose.JSONWebSignature,
) ([]byte, error) {
	set := l.keySetFor(sourceOf(binding))
	if set == nil { // the binding has no URL that this node may fetch
		return l.verifyWith(ctx, pinnedKeys(binding), signed)
	}

	before := set.state.Load()
	payload, err := l.verifyWith(ctx, before.keysAt(l.node.AgreedTime()), signed)
	if err != errUnverified {
		return payload, err
	}
	l.refresh(ctx, set) // the issuer may have a new key
	if after := set.state.Load(); after != before {
		return l.verifyWith(ctx, after.keysAt(l.node.AgreedTime()), signed)
	}
	return nil, errUnverified
}

// pinnedKeys returns the keys that are stored in the binding itself. The state machine does not parse them, so
// malformed and unsupported keys are skipped here.
func pinnedKeys(binding *fsm.LoginBinding) (keys []issuerkeys.Key) {
	for _, der := range binding.Keys {
		if key, err := x509.ParsePKIXPublicKey(der); err == nil && issuerkeys.Supported(key) {
			keys = append(keys, issuerkeys.Key{Public: key})
		}
	}
	return keys
}

// matchesKeyID reports whether key is a candidate for a JWT with the given key ID. An empty ID matches any other.
func matchesKeyID(key issuerkeys.Key, kid string) bool {
	return kid == "" || key.ID == "" || key.ID == kid
}

// verifyWith returns the payload of a JWT if one of keys has signed it. To bound the CPU time that anonymous
// callers can consume, it tries at most [fsm.MaxLoginKeys] keys, and queues for a slot in l.verifySlots.
func (l *Manager) verifyWith(
	ctx context.Context, keys []issuerkeys.Key, signed *jose.JSONWebSignature,
) ([]byte, error) {
	select {
	case l.verifySlots <- struct{}{}:
		defer func() { <-l.verifySlots }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	keyID, tries := signed.Signatures[0].Header.KeyID, 0
	for _, key := range keys {
		if tries < fsm.MaxLoginKeys && matchesKeyID(key, keyID) {
			if payload, err := signed.Verify(key.Public); err == nil {
				return payload, nil
			}
			tries++
		}
	}
	return nil, errUnverified
}

// checkClaims checks a JWT's claims against a binding. It does not verify the signature. An error names the claim
// but not the required value, because anybody can obtain a signed JWT from a public issuer.
//
// The subject is untruncated and untrusted text. It is also returned with an error, unless the payload is malformed.
func checkClaims(binding *fsm.LoginBinding, payload []byte, now time.Time) (subject string, err error) {
	var claims jwt.Claims
	if err := json.Unmarshal(payload, &claims); err != nil {
		return "", forbidden("the JWT's claims are malformed: they must be a JSON object without duplicate names. " +
			"iss, sub and jti must be strings; exp, nbf and iat must be numbers")
	}
	subject = claims.Subject
	if safety.CheckLoginOwner(binding) != nil {
		return subject, errNoOwner
	}
	clockHint := ": this node's time is " + formatTime(now)
	switch {
	case claims.Issuer == "":
		return subject, forbidden("the JWT has no issuer (iss), which every login requires: " +
			"for SPIRE, set jwt_issuer in the server's configuration to the issuer of the role")
	case claims.Issuer != binding.Issuer:
		return subject, forbidden(
			fmt.Sprintf("the JWT's issuer (iss) %.200q does not match the issuer that the role requires",
				claims.Issuer))
	case !claims.Audience.Contains(binding.Audience):
		return subject, forbidden("the JWT's audience (aud) does not include the audience that the role requires: " +
			"request a JWT for that audience")
	case claims.Expiry == nil:
		return subject, forbidden("the JWT has no expiry (exp): configure the issuer to set one")
	case int64(*claims.Expiry) <= now.Add(-maxClockSkew).Unix():
		return subject, forbidden("the JWT expired at " + formatTime(claims.Expiry.Time()) + clockHint +
			"; request a new JWT")
	case max(claims.NotBefore.Time().Unix(), claims.IssuedAt.Time().Unix()) > now.Add(maxClockSkew).Unix():
		// Both claims are optional. Time returns the zero time for an absent one.
		return subject, forbidden("the JWT is not valid yet (nbf, iat)" + clockHint +
			"; check the issuer's clock and the node's")
	}

	// The binding requires exact values for some claims, and has wildcard patterns, which checkPatterns matches.
	for _, name := range binding.ClaimNames() {
		switch value, ok := scalarText(lookupClaim(payload, name)); {
		case !ok:
			return subject, forbidden(fmt.Sprintf(
				"the JWT has no claim %q that is a string, number or boolean, but the role requires one", name))
		case value != binding.Claims[name]:
			return subject, forbidden(
				fmt.Sprintf("the role does not allow the value %.200q of the claim %q", value, name))
		}
	}
	return subject, checkPatterns(binding, payload)
}

var pointerEscapes = strings.NewReplacer("~1", "/", "~0", "~")

// lookupClaim returns the named claim of a payload, or nil if there is none. A name that begins with a slash is a
// JSON pointer (RFC 6901), which can descend into objects but not into arrays.
func lookupClaim(value json.RawMessage, name string) json.RawMessage {
	path := []string{name}
	if pointer, nested := strings.CutPrefix(name, "/"); nested {
		path = strings.Split(pointer, "/")
		for i := range path {
			path[i] = pointerEscapes.Replace(path[i])
		}
	}
	for _, step := range path {
		var object map[string]json.RawMessage
		if err := json.Unmarshal(value, &object); err != nil || len(object[step]) == 0 {
			return nil
		}
		value = object[step]
	}
	return value
}

// scalarText returns the content of a JSON string, or the literal text of a number or boolean. It returns false
// for an object, an array, null or a missing value.
func scalarText(value json.RawMessage) (found string, ok bool) {
	if len(value) == 0 {
		return "", false
	}
	switch value[0] {
	case '{', '[', 'n':
		return "", false
	case '"':
		err := json.Unmarshal(value, &found)
		return found, err == nil
	}
	return string(value), true
}
