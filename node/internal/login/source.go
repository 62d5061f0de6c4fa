package login

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
)

const discoveryPath = "/.well-known/openid-configuration"

// A keySource specifies where a JWT issuer's public keys (its key set) are fetched from. It is derived from a binding,
// which holds a login client's requirements for JWTs, and is zero if the binding contains the keys itself.
type keySource struct {
	address string // the URL of a key set or, if issuer is set, of an OpenID Connect discovery document
	issuer  string // the issuer that the discovery document must specify
}

// usesDiscovery reports whether s.address is that of a discovery document, which contains the URL of the key set.
func (s keySource) usesDiscovery() bool { return s.issuer != "" }

// sourceOf returns a binding's key source. It appends discoveryPath to a discovery URL that does not end with it.
func sourceOf(binding *fsm.LoginBinding) keySource {
	u, err := url.Parse(binding.DiscoveryURL)
	if binding.DiscoveryURL == "" || err != nil {
		return keySource{address: binding.JWKSURL}
	}
	if !strings.HasSuffix(strings.TrimRight(u.Path, "/"), discoveryPath) {
		u = u.JoinPath(discoveryPath)
	}
	return keySource{address: u.String(), issuer: binding.Issuer}
}

// cacheFile returns the path of the source's cached key set, relative to the data directory.
func (s keySource) cacheFile() string {
	name := s.address
	if s.usesDiscovery() {
		name += "\n" + s.issuer
	}
	return fmt.Sprintf("%s/%x", keySetDir, sha256.Sum256([]byte(name)))
}

// fetchSet fetches a source's key set. If the source is a discovery document, discovered is the URL of the set.
func (j JWKS) fetchSet(ctx context.Context, source keySource) (content []byte, discovered string, err error) {
	content, err = j.fetch(ctx, source.address)
	if err != nil || !source.usesDiscovery() {
		return content, "", err
	}
	if discovered, err = j.parseDiscovery(content, source.issuer); err != nil {
		return nil, "", err
	}
	if content, err = j.fetch(ctx, discovered); err != nil {
		return nil, "", fmt.Errorf("fetch jwks_uri %.120q: %w", discovered, err)
	}
	return content, discovered, nil
}

// parseDiscovery returns the key set's URL from a discovery document. It fails if the document belongs to a
// different issuer, or if the URL's host is not in j.Hosts.
func (j JWKS) parseDiscovery(content []byte, issuer string) (string, error) {
	var document struct {
		Issuer    string `json:"issuer"`
		KeySetURL string `json:"jwks_uri"`
	}
	err := json.Unmarshal(content, &document)
	switch {
	case err != nil || httpsHostPort(document.KeySetURL) == "":
		return "", errors.New("invalid discovery document: it must be JSON with an https URL in jwks_uri")
	case document.Issuer != issuer:
		return "", fmt.Errorf("the discovery document is for issuer %.120q, but the login requires %.120q: "+
			"the two must match exactly",
			document.Issuer, issuer)
	case !j.allows(document.KeySetURL):
		return "", fmt.Errorf("the setting jwks-hosts does not allow %s, the host of the issuer's jwks_uri: "+
			"if you trust that host, add it to the setting",
			httpsHostPort(document.KeySetURL))
	}
	return document.KeySetURL, nil
}
