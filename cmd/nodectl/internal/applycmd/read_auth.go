package applycmd

import (
	"bytes"
	"cmp"
	"errors"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/keys/issuerkeys"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// This file reads the fields that specify how a client authenticates. The functions return no errors: v.require and
// v.check record the file's first error, which [Parse] returns at the end.

func readAuth(v value) api.ClientAuth {
	v.require(v.is("key") || v.is("token") || v.is("login"), "must be key, token or login")
	if v.text() == "key" {
		return api.AuthKey // the empty string
	}
	return api.ClientAuth(v.text())
}

func readClusterID(v value) string {
	id, err := trust.ParseClusterID(v.text())
	v.require(err == nil, "must be a cluster ID of 32 hexadecimal digits")
	return id.String()
}

// readExpiry reads a date or an RFC 3339 time. It returns the zero time for "never".
func readExpiry(v value) time.Time {
	if v.is("never") {
		return time.Time{}
	}
	at, err := time.Parse(time.RFC3339, v.text())
	if err != nil {
		at, err = time.Parse(time.DateOnly, v.text())
	}
	v.require(err == nil && at.UnixMilli() > 0 && at.UTC().Year() < 9999,
		"must be a date such as 2030-01-31, a time such as 2030-01-31T12:00:00Z, or never")
	return at.UTC().Truncate(time.Millisecond)
}

// readLogin reads a login binding, which specifies the JWTs that a client may log in with, into c.
// c.Fingerprint must be the fingerprint as written in the file, or empty.
func (r *reader) readLogin(v value, c *Client) {
	binding := &fsm.LoginBinding{Claims: map[string]string{}}
	var keys []byte
	v.readObject(fieldReaders{
		"issuer":      func(v value) { binding.Issuer = v.nonEmpty() },
		"audience":    func(v value) { binding.Audience = v.nonEmpty() },
		"jwks-url":    func(v value) { binding.JWKSURL = v.nonEmpty() },
		"issuer-keys": func(v value) { keys = r.readKeyText(v) },
		"claims": func(v value) {
			for _, claim := range v.entries() {
				binding.Claims[claim.name] = claim.nonEmpty()
			}
		},
		"claim-patterns": func(v value) { binding.ClaimPatterns = readPatterns(v) },
		"discovery-url":  func(v value) { binding.DiscoveryURL = v.nonEmpty() },
		"session-length": func(v value) {
			if v.is(defaultLength) {
				c.DefaultSession = true
				return
			}
			binding.SessionSeconds = v.seconds(fsm.MinSessionSeconds*time.Second, fsm.MaxSessionSeconds*time.Second)
		},
	}, "issuer", "audience")
	v.require(len(binding.Claims)+len(binding.ClaimPatterns) > 0,
		"a login requires at least one entry in claims or claim-patterns")

	// A login's fingerprint is a hash of its binding, and depends on the order of the issuer's keys. "nodectl export"
	// writes the keys in their stored order, which may differ from the order that issuerkeys.Parse returns.
	//
	// So first try the PEM blocks as written, which preserves the fingerprint of an exported login. If the file has
	// no fingerprint, or a different one, fall back to parseIssuerKeys.
	exported, _ := textfile.Blocks(bytes.Clone(keys)) // issuerkeys.Parse reports the error
	for _, block := range exported.Blocks {
		binding.Keys = append(binding.Keys, block.Bytes)
	}
	if keys != nil && binding.Fingerprint().String() != c.Fingerprint {
		binding.Keys = r.parseIssuerKeys(v.at("issuer-keys"), keys)
	}
	bindingErr, _ := errors.AsType[*fsm.Error](binding.Validate())
	v.checkFSMError(bindingErr)
	c.Login = (*api.LoginBinding)(binding)
}

// loginWarnings returns the warnings about the file's logins, including logins that already exist in the cluster.
func (f *File) loginWarnings() (texts []string) {
	for _, c := range f.Clients {
		for _, warning := range describe.LoginWarnings(c.Login) {
			texts = append(texts, c.Errorf("%s", warning).Error())
		}
	}
	return texts
}

// parseIssuerKeys parses the public keys of a JWT issuer, and records a warning for each key that is skipped.
func (r *reader) parseIssuerKeys(v value, content []byte) [][]byte {
	keys, skipped, err := issuerkeys.Parse(content)
	v.check(err)
	for _, line := range skipped {
		r.issuerKeyWarnings = append(r.issuerKeyWarnings, v.Errorf("%s", line).Error())
	}
	return keys
}

func readPatterns(v value) map[string][]string {
	patterns := map[string][]string{}
	for _, claim := range v.entries() {
		patterns[claim.name] = claim.list(1, fsm.MaxLoginValues, value.nonEmpty)
	}
	return patterns
}

// resolveFingerprint checks that the client has exactly one authentication method: a key, a token or a login. If there
// is a public key or a login binding, it derives c.Fingerprint from it. A fingerprint in the file must then match.
func (c *Client) resolveFingerprint(v value) {
	authOmitted := v.fieldLines["auth"] == 0
	if c.Login != nil && authOmitted {
		c.Auth = api.AuthLogin
	}
	v.require((c.Auth == api.AuthLogin) == (c.Login != nil),
		"the login field is required with auth: login. It is not allowed with any other auth")
	v.at("public").require(c.Public == nil || c.Auth == api.AuthKey,
		"a %s client cannot have a public key: remove this field", c.Auth)
	v.at("clusters").require(c.Clusters == nil || c.Auth == api.AuthToken, "this field requires auth: token")

	actual, credential := c.Fingerprint, "public key"
	if c.Public != nil {
		actual = fsm.FingerprintOf(c.Public).String()
	} else if c.Login != nil {
		actual, credential = (*fsm.LoginBinding)(c.Login).Fingerprint().String(), "login"
	}
	c.Fingerprint = cmp.Or(c.Fingerprint, actual)
	caveat := ""
	if c.Login != nil {
		// A file that release 0.4.0 exported has no claim patterns. Deleting its fingerprint would widen the login.
		caveat = ". Otherwise export the file again, because the login may be missing its claim patterns"
	}
	v.at("fingerprint").require(c.Fingerprint == actual,
		"does not match the %s, whose fingerprint is %s: if you have changed the %s, delete this line%s",
		credential, actual, credential, caveat)
	v.require(actual != "" || c.Auth != api.AuthToken,
		"a token client requires the fingerprint that nodectl client new --token prints")
	v.require(actual != "",
		"the field public or fingerprint is missing: set public to the path of the client's .pub file")
}
