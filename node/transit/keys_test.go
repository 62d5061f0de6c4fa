package transit_test

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/custodian"
)

// SPIRE reads every listed key when it starts, and exits if one lacks its latest version.
func TestListedKeysHaveTheirLatestVersion(t *testing.T) {
	t.Parallel()
	s := serve(t)
	for key, steps := range map[string]string{"all": "-", "back": "- +", "newest": "-@3", "oldest": "-@1", "cut": ""} {
		s.play(key, steps)
	}
	_, err := custodian.FromClient(s.cluster.Client()).DeleteKey(t.Context(), "db/cut@3")
	noError(t, err)
	listed := s.must("LIST db/keys", "")["keys"].([]any)
	if fmt.Sprint(listed) != "[back oldest]" {
		t.Errorf("listed: %v", listed)
	}
	for _, name := range listed {
		key := s.must(fmt.Sprint("GET db/keys/", name), "")
		if key["keys"].(map[string]any)[fmt.Sprint(key["latest_version"])] == nil {
			t.Errorf("%s lacks its latest version: %v", name, key)
		}
	}
	s.must("GET db/keys/all", "") // so that Terraform does not try to create it again
}

// The description of an HMAC key has no versions, so a client cannot miss one.
func TestADisabledHMACKeyIsListed(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("PUT db/keys/mac", object("type", "hmac", "key_size", "32"))
	_, err := custodian.FromClient(s.cluster.Client()).DisableKey(t.Context(), "db/mac")
	noError(t, err)
	if listed := fmt.Sprint(s.must("LIST db/keys", "")["keys"]); listed != "[mac]" {
		t.Errorf("listed: %s", listed)
	}
}

func TestRotatingACertifiedKeyWarns(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("PUT db/keys/code", object("type", "ecdsa-p256"))
	backend := custodian.FromClient(s.cluster.Client())
	key, err := backend.Key(t.Context(), "db/code")
	noError(t, err)
	public, _ := x509.ParsePKIXPublicKey(key.Versions[0].Public)
	_, issuer, _ := ed25519.GenerateKey(nil)
	der, err := x509.CreateCertificate(rand.Reader, new(x509.Certificate), new(x509.Certificate), public, issuer)
	noError(t, err)
	_, err = backend.SetCertificate(t.Context(), key.Name, [][]byte{der})
	noError(t, err)
	_, response := s.ask("PUT db/keys/code/rotate", "")
	if !strings.Contains(fmt.Sprint(response["warnings"]), "db/code@2 has no certificate, and the certificate of db/code@1") {
		t.Errorf("response: %v", response)
	}
}
