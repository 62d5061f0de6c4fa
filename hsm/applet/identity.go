package applet

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// loadOrCreateIdentity reads the device's own key, or makes it. The key signs the requests of keys
// that the card makes. It is stored in the clear: an emulated card has nothing to prove.
func loadOrCreateIdentity(dir string) (*ecdsa.PrivateKey, error) {
	path := filepath.Join(dir, "identity")
	if dir != "" {
		content, err := os.ReadFile(path)
		if err == nil {
			key, err := x509.ParseECPrivateKey(content)
			if err != nil {
				return nil, fmt.Errorf("%w: %s: %w", hsm.ErrStorage, path, err)
			}
			return key, nil
		} else if !os.IsNotExist(err) {
			return nil, err
		}
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil || dir == "" {
		return key, err
	}
	content, err := x509.MarshalECPrivateKey(key)
	if err != nil {
		return nil, err
	}
	return key, secret.WriteFile(path, content)
}

// holderReference returns the device's name in certificates: the serial and a number.
func (c *Card) holderReference() string { return c.serial + "00001" }

// loadOrCreateCertificate reads file 2F02, or makes it: the device's certificate, and then its issuer's.
// The vendor issues the certificate of a real card, and the test issuer that of a new emulated
// card. A stored card may have one that it signed itself.
func (c *Card) loadOrCreateCertificate(dir string) ([]byte, error) {
	path := filepath.Join(dir, "certificate")
	if dir != "" {
		if content, err := os.ReadFile(path); err == nil || !os.IsNotExist(err) {
			return content, err
		}
	}
	template := cvc.Template{Authority: testIssuerName, Holder: c.holderReference(), Public: &c.identity.PublicKey}
	content, err := testChain(template)
	if err == nil && c.quirks.RequestFirst {
		var request []byte
		request, err = template.Request(signer(c.identity), template.Authority, signer(c.identity))
		content = append(request, content...)
	}
	if err != nil || dir == "" {
		return content, err
	}
	if err := secret.WriteFile(filepath.Join(dir, TestRootFile), TestRoot()); err != nil {
		return nil, err
	}
	return content, secret.WriteFile(path, content)
}

// certificateRequest returns the certificate request with which the card answers after making a key
// pair. The card keeps it as the key's public half.
func (c *Card) certificateRequest(object hsm.Object, authority, holder string) ([]byte, error) {
	sign := func(digest []byte) ([]byte, error) { return c.selfSign(object, digest) }
	template := cvc.Template{Authority: authority, Holder: holder, Public: object.Public}
	return template.Request(sign, c.holderReference(), signer(c.identity))
}
