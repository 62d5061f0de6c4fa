package keycmd

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestLocalEncryptionChecksUsage(t *testing.T) {
	private, err := rsa.GenerateKey(rand.Reader, 1024)
	if err != nil {
		t.Fatal(err)
	}
	version := api.KeyVersion{State: api.VersionEnabled}
	if version.Public, err = x509.MarshalPKIXPublicKey(private.Public()); err != nil {
		t.Fatal(err)
	}
	for verb, allowed := range map[api.Verb]bool{api.VerbSign: false, api.VerbEncrypt: true, api.VerbDecrypt: true} {
		_, err := encryptOAEP(api.Key{Usage: []api.Verb{verb}}, version, []byte("data key"), "")
		if (err == nil) != allowed {
			t.Errorf("usage %s: got %v, want success: %t", verb, err, allowed)
		}
	}
}
