package age

import (
	"context"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/x509"
	"encoding/hex"
	"testing"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// fixedKey is a custodian with one known key.
type fixedKey struct {
	custodian.Custodian
	private *ecdh.PrivateKey
}

func (k fixedKey) Key(_ context.Context, name string) (api.Key, error) {
	public, err := x509.MarshalPKIXPublicKey(k.private.PublicKey())
	versions := []api.KeyVersion{{Number: 1, State: api.VersionEnabled, Public: public}}
	return api.Key{Name: name, Type: "ecdsa-p256", Usage: []api.Verb{api.VerbDerive}, Newest: 1, Versions: versions}, err
}

func (k fixedKey) Derive(_ context.Context, _ string, der []byte) ([]byte, error) {
	parsed, err := x509.ParsePKIXPublicKey(der)
	if err != nil {
		return nil, err
	}
	peer, err := parsed.(*ecdsa.PublicKey).ECDH()
	if err != nil {
		return nil, err
	}
	return k.private.ECDH(peer)
}

// Stanzas that age 1.3.1 and 1.4.0 wrote both open.
func TestStanzasOfEachVersionOfAge(t *testing.T) {
	private, err := ecdh.P256().NewPrivateKey([]byte("a P-256 key of 32 bytes to test."))
	if err != nil {
		t.Fatal(err)
	}
	connect := func(context.Context) (custodian.Custodian, error) { return fixedKey{private: private}, nil }
	identity := Identity{Key: "files", Connect: connect}
	for _, s := range []struct{ kind, tag, body, sender string }{
		{"p256tag", "d06Clg", "6ede4bcbc82fc9b9ad8190bad0231b460f7e0082566dff6bbfcd4b3da223cc7d",
			"BJxWhLK6LhocHrXHWq1+3zuBsEAxzXa97g3/mV3odz+FZaW0pDPJgqDJ8Su9AcFnJIrQJzE5tamFoPjL8KgPWsY"},
		{"p256tagv2", "8or8ug", "758efd6ffd9ad04ef161c6d52875cd7a7f72f4301d52410e3e2fb7e7c89ac225",
			"BNg/vF8wNHfOV4y6ylva1X2gtQnJN4yvrcQmf4vf1bofSqhDoAcwNtxasGREHjHzFevpOXCxVy3OoKaimRQ9H2s"},
	} {
		body, err := hex.DecodeString(s.body)
		if err != nil {
			t.Fatal(err)
		}
		fileKey, err := identity.Unwrap([]*age.Stanza{{Type: s.kind, Args: []string{s.tag, s.sender}, Body: body}})
		if err != nil || string(fileKey) != "sixteen byte key" {
			t.Errorf("%s does not give the file key: %v", s.kind, err)
		}
	}
}

func TestNewFilesHaveTheTagThatDoesNotLinkThem(t *testing.T) {
	private, err := ecdh.P256().NewPrivateKey([]byte("a P-256 key of 32 bytes to test."))
	if err != nil {
		t.Fatal(err)
	}
	connect := func(context.Context) (custodian.Custodian, error) { return fixedKey{private: private}, nil }
	identity := Identity{Key: "files", Connect: connect}
	recipient, err := identity.Recipient(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	stanzas, err := recipient.Wrap([]byte("sixteen byte key"))
	if err != nil || len(stanzas) != 1 || stanzas[0].Type != "p256tagv2" {
		t.Fatalf("want one p256tagv2 stanza, got %v, %v", stanzas, err)
	}
	if fileKey, err := identity.Unwrap(stanzas); err != nil || string(fileKey) != "sixteen byte key" {
		t.Errorf("the stanza does not give the file key: %v", err)
	}
}
