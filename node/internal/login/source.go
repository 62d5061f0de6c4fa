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

// keySource is where the keys of a login are fetched. It is zero for pinned keys.
type keySource struct {
	address string // of a JWK set, or with issuer of a discovery document
	issuer  string // whom that document must name
}

func sourceOf(binding *fsm.LoginBinding) keySource {
	u, err := url.Parse(binding.DiscoveryURL)
	if binding.DiscoveryURL == "" || err != nil {
		return keySource{address: binding.JWKSURL}
	}
	if !strings.HasSuffix(strings.TrimRight(u.Path, "/"), discoveryPath) {
		u = u.JoinPath(discoveryPath)
	}
	return keySource{u.String(), binding.Issuer}
}

func (s keySource) cacheFile() string {
	name := s.address
	if s.issuer != "" {
		name += "\n" + s.issuer
	}
	return fmt.Sprintf("%s/%x", keySetDir, sha256.Sum256([]byte(name)))
}

// fetchSet returns a source's JWK set, and the address to which a discovery document has led, if any.
func (j JWKS) fetchSet(ctx context.Context, source keySource) (content []byte, discovered string, err error) {
	ctx, cancel := context.WithTimeoutCause(ctx, fetchTimeout, errors.New("no answer within 5 seconds"))
	defer cancel()
	if content, err = j.fetch(ctx, source.address); err != nil || source.issuer == "" {
		return content, "", err
	}
	if discovered, err = j.parseDiscovery(content, source.issuer); err != nil {
		return nil, "", err
	}
	if content, err = j.fetch(ctx, discovered); err != nil {
		return nil, "", fmt.Errorf("its jwks_uri %.120q: %w", discovered, err)
	}
	return content, discovered, nil
}

// parseDiscovery returns the allowed address of the JWK set that an issuer's discovery document names.
func (j JWKS) parseDiscovery(content []byte, issuer string) (string, error) {
	var document struct {
		Issuer string `json:"issuer"`
		Keys   string `json:"jwks_uri"`
	}
	switch err := json.Unmarshal(content, &document); {
	case err != nil || httpsHostPort(document.Keys) == "":
		return "", errors.New("not a discovery document: want JSON with an https address as jwks_uri")
	case document.Issuer != issuer:
		return "", fmt.Errorf("the document names the issuer %.120q, and the login %.120q", document.Issuer, issuer)
	case !j.allows(document.Keys):
		return "", fmt.Errorf("the setting jwks-hosts does not allow %s, the host of its jwks_uri",
			httpsHostPort(document.Keys))
	}
	return document.Keys, nil
}
