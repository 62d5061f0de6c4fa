package applycmd

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testissuer"
)

func TestSkippedKeysOfAnIssuerAreNamed(t *testing.T) {
	issuer := testissuer.New("ES256")
	issuer.HasUnusableKey.Store(true)
	f, err := Parse([]byte(`clients:
  shop:
    prefixes: [transit/]
    verbs: [sign]
    login: {issuer: i, audience: a, claims: {sub: s}, issuer-keys: jwks.json}
version: 1
`), func(string) ([]byte, error) { return issuer.JWKS(), nil })
	if err != nil || len(f.issuerKeyWarnings) != 1 || !strings.Contains(f.issuerKeyWarnings[0], `(kid "unusable") is skipped`) {
		t.Fatalf("%+v, %v", f, err)
	}
}
