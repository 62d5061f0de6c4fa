package publickey

import (
	"crypto"
	"crypto/ed25519"
	"crypto/mldsa"
	"crypto/x509"
	"testing"
)

func TestCanAuthenticate(t *testing.T) {
	classical, _, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	postQuantum, err := mldsa.GenerateKey(mldsa.MLDSA44())
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		public crypto.PublicKey
		want   bool
	}{{classical, true}, {postQuantum.Public(), false}} {
		spki, err := x509.MarshalPKIXPublicKey(c.public)
		if err != nil {
			t.Fatal(err)
		}
		if got := CanAuthenticate(spki); got != c.want {
			t.Errorf("%T: got %v, want %v", c.public, got, c.want)
		}
		if CanAuthenticate(spki[:len(spki)-1]) {
			t.Errorf("%T: a truncated key is accepted", c.public)
		}
	}
}
