package httpapi

import (
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// newClientFingerprint validates the credential of a new client and returns its fingerprint. The
// credential is a public key, the fingerprint of one, the hash of a token, or a login, which accepts
// JWTs from an issuer. A public key is normalised in q.Public.
func newClientFingerprint(q *api.ClientAddRequest) (dkek.Fingerprint, error) {
	hasPublic, hasFingerprint, hasLogin := len(q.Public) > 0, q.Fingerprint != "", q.Login != nil
	hasOnlyLogin := hasLogin && !hasPublic && !hasFingerprint
	switch {
	case q.Auth == api.AuthKey && !hasFingerprint && !hasLogin: // a public key
		q.Public = publickey.NormaliseSPKI(q.Public)
		if len(q.Public) == 0 || len(q.Public) > fsm.MaxPublicKeyBytes {
			return dkek.Fingerprint{}, local.Malformed("public must be a DER SubjectPublicKeyInfo of up to %d bytes",
				fsm.MaxPublicKeyBytes)
		}
		if !publickey.CanAuthenticate(q.Public) {
			return dkek.Fingerprint{},
				local.Malformed("public must be a DER SubjectPublicKeyInfo of a supported key type")
		}
		return fsm.FingerprintOf(q.Public), nil

	case q.Auth == api.AuthKey && !hasPublic && !hasLogin: // the fingerprint of a public key
		f, err := parseFingerprint(q.Fingerprint)
		if err != nil || q.Role == api.Approver { // verifying an approver's signatures requires the key itself
			return f, local.Malformed(
				`fingerprint must be 64 hexadecimal digits; for an approver, pass the key in "public" instead`)
		}
		return f, nil

	case q.Auth == api.AuthToken && !hasPublic && !hasLogin: // the hash of a token
		f, err := parseFingerprint(q.Fingerprint)
		if err != nil { // err would echo a token that was sent by mistake
			return f, local.Malformed("fingerprint must be the token's hash (64 hexadecimal digits), not the token")
		}
		return f, nil

	case q.Auth == api.AuthLogin && hasOnlyLogin:
		login := (*fsm.LoginBinding)(q.Login)
		if err := checkIssuerKeys(login.Keys); err != nil {
			return dkek.Fingerprint{}, err
		}
		// The state machine validates the login too, but Validate has better advice for overly broad claim patterns.
		return login.Fingerprint(), login.Validate()
	}
	return dkek.Fingerprint{}, local.Malformed(
		`specify exactly one credential. For a key, set public or fingerprint. ` +
			`For a token, set auth "token" and fingerprint. For a login, set auth "login" and login`)
}

func checkIssuerKeys(keys [][]byte) error {
	for i, key := range keys {
		if !publickey.CanAuthenticate(key) {
			return local.Malformed("login: key %d is not a DER SubjectPublicKeyInfo of a supported key type", i+1)
		}
	}
	return nil
}

// expiryFromWire converts a client's expiry time to Unix milliseconds, and its validity period to
// milliseconds. Each result is zero if it was not specified.
func expiryFromWire(at *time.Time, seconds int64) (ends, validFor int64, err error) {
	if limit := int64(fsm.MaxClientTTL / time.Second); seconds < 0 || seconds > limit {
		return 0, 0, local.Malformed("valid_for_seconds must be between 1 second and %s", api.FormatSeconds(limit))
	}
	if at != nil {
		ends = at.UnixMilli()
		if ends <= 0 {
			return 0, 0, local.Malformed("ends_at must be later than 1970-01-01T00:00:00Z")
		}
	}
	return ends, seconds * 1000, nil
}
