package pkcs11

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// certificatesFor returns a certificate for a key, and that of its issuer.
func certificatesFor(t *testing.T, spki []byte) (own, issuer []byte) {
	public, _ := x509.ParsePKIXPublicKey(spki)
	rootPublic, rootKey, _ := ed25519.GenerateKey(nil)
	root := &x509.Certificate{Subject: pkix.Name{CommonName: "root"}}
	own, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{Subject: pkix.Name{CommonName: "own"}}, root, public, rootKey)
	if err == nil {
		issuer, err = x509.CreateCertificate(rand.Reader, root, root, rootPublic, rootKey)
	}
	if err != nil {
		t.Fatal(err)
	}
	return own, issuer
}

func (c *caller) write(session uint64, der []byte, more ...attribute) returnValue {
	_, value := c.try(20, "uaA", func(e *encoder) {
		e.uint64(session)
		e.templateOf(append(more, attribute{ckaClass, number(ckoCertificate)}, attribute{ckaToken, boolean(true)}, attribute{ckaValue, der})...)
	})
	return value
}

func (c *caller) destroy(session, object uint64) returnValue {
	_, value := c.try(22, "uu", func(e *encoder) { e.uint64(session); e.uint64(object) })
	return value
}

// These are the calls of keytool: -genkeypair, -importcert and -delete.
func TestAProgramKeepsAnEntry(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		backend := custodian.FromClient(nodetest.Start(t, 1).Client())
		c, session := connect(t, serverOf(t, Config{Custodian: backend}), 2)
		made := c.must(59, "uMaAaA", func(e *encoder) {
			e.uint64(session)
			c.mechanismOf(e, ckmECKeyPairGen, nil)
			e.templateOf(p256(t))
			e.templateOf(attribute{ckaToken, boolean(true)})
		})
		public, private := made.uint64(), made.uint64()
		name, _ := c.attribute(session, private, ckaLabel)
		spki, _ := c.attribute(session, private, ckaPublicKeyInfo)
		id, alias, isCertificate := attribute{ckaID, []byte("mine")}, attribute{ckaLabel, []byte("mine")}, attribute{ckaClass, number(ckoCertificate)}
		chainIs := func(want ...[]byte) {
			t.Helper()
			chain, _ := backend.Certificate(t.Context(), string(name))
			if !bytes.Equal(bytes.Join(chain, nil), bytes.Join(want, nil)) || len(c.find(session, isCertificate)) != len(want) {
				t.Fatalf("%d certificates, want %d, or they are others", len(chain), len(want))
			}
		}
		c.must(25, "uuaA", func(e *encoder) { e.uint64(session); e.uint64(private); e.templateOf(id) })
		own, issuer := certificatesFor(t, spki)
		if value := c.write(session, issuer); value != ckrAttributeValueInvalid {
			t.Errorf("an issuer of nothing: %v", value)
		}
		if first, second := c.write(session, own, id, alias), c.write(session, issuer); first != ckrOK || second != ckrOK {
			t.Fatal(first, second)
		}
		chainIs(own, issuer)
		if value := c.destroy(session, c.one(session, attribute{ckaValue, issuer})); value != ckrOK {
			t.Errorf("to destroy an issuer: %v", value)
		}
		chainIs(own, issuer)
		other := attribute{ckaID, []byte("other")} // keytool -changealias, which would go on to delete the key
		if _, value := c.try(25, "uuaA", func(e *encoder) { e.uint64(session); e.uint64(private); e.templateOf(other) }); value != ckrAttributeReadOnly {
			t.Errorf("another ID for a key with a certificate: %v", value)
		}
		c.destroy(session, c.one(session, isCertificate, id, alias))
		chainIs()

		for _, step := range []struct {
			object uint64
			state  string
		}{{public, api.VersionEnabled}, {private, api.VersionPending}} {
			value := c.destroy(session, step.object)
			if key, err := backend.Key(t.Context(), string(name)); value != ckrOK || err != nil || key.Versions[0].State != step.state {
				t.Errorf("%v, %+v, %v", value, key, err)
			}
		}
		if found := c.find(session, id); len(found) > 0 {
			t.Errorf("%d objects of a deleted key", len(found))
		}
	})
}

func TestTokenThatKeepsKeys(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		custodian := custodian.FromClient(nodetest.Start(t, 1).Client())
		for _, keyType := range []string{"ecdsa-p256", "aes-256"} {
			if _, err := custodian.CreateKey(t.Context(), api.KeyCreateRequest{Name: keyType, Type: keyType}); err != nil {
				t.Fatal(err)
			}
		}
		c, session := connect(t, serverOf(t, Config{Custodian: custodian, KeepKeys: true}), 2)
		for name, class := range map[string][]byte{"ecdsa-p256": number(ckoPrivateKey), "aes-256": number(ckoSecretKey)} {
			value := c.destroy(session, c.one(session, attribute{ckaClass, class}))
			if key, err := custodian.Key(t.Context(), name); value != ckrActionProhibited || err != nil || key.Versions[0].State != api.VersionEnabled {
				t.Errorf("%s: %v, %+v, %v", name, value, key, err)
			}
		}
	})
}

func TestARenewedIssuerReplacesTheOlderOne(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		backend := custodian.FromClient(nodetest.Start(t, 1).Client())
		caPublic, caKey, _ := ed25519.GenerateKey(nil)
		issue := func(name string, public crypto.PublicKey, days int) []byte {
			der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{Subject: pkix.Name{CommonName: name},
				NotAfter: time.Now().AddDate(0, 0, days), IsCA: name == "ca", BasicConstraintsValid: true,
			}, &x509.Certificate{Subject: pkix.Name{CommonName: "ca"}}, public, caKey)
			if err != nil {
				t.Fatal(err)
			}
			return der
		}
		older, renewed := issue("ca", caPublic, 2), issue("ca", caPublic, 900)
		want := map[string][][]byte{}
		for name, issuer := range map[string][]byte{"foreign": older, "mail": renewed, "www": renewed} {
			key, err := backend.CreateKey(t.Context(), api.KeyCreateRequest{Name: name, Type: "ecdsa-p256"})
			if err != nil {
				t.Fatal(err)
			}
			public, _ := x509.ParsePKIXPublicKey(key.Versions[0].Public)
			want[name] = [][]byte{issue(name, public, 100), issuer}
			if _, err := backend.SetCertificate(t.Context(), name, [][]byte{want[name][0], older}); err != nil {
				t.Fatal(err)
			}
			if name == "www" { // a key's own certificate is taken even if it ends sooner
				want[name][0] = issue(name, public, 50)
			}
		}
		c, session := connect(t, serverOf(t, Config{Custodian: withForeignKey{backend}}), 2)
		for i, der := range [][]byte{want["www"][0], renewed, renewed} {
			if value := c.write(session, der); value != ckrOK {
				t.Fatal(i, value)
			}
		}
		if value := c.write(session, issue("ca", caPublic, 1)); value != ckrAttributeValueInvalid {
			t.Errorf("an older certificate: %v", value)
		}
		for name, want := range want {
			if chain, err := backend.Certificate(t.Context(), name); !slices.EqualFunc(chain, want, bytes.Equal) {
				t.Errorf("%s has another chain: %v", name, err)
			}
		}
	})
}

// withForeignKey lacks the right to manage the key "foreign".
type withForeignKey struct{ custodian.Custodian }

func (w withForeignKey) SetCertificate(ctx context.Context, ref string, chain [][]byte) (api.Key, error) {
	if ref == "foreign@1" {
		return api.Key{}, &api.Error{Code: api.CodeForbidden}
	}
	return w.Custodian.SetCertificate(ctx, ref, chain)
}
