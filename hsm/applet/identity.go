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

// loadOrCreateIdentity returns the device authentication key, which signs the certificate requests
// of generated keys. It is stored unencrypted, because an emulated card's signature proves nothing.
// dir is the card's directory, or "" for a card in memory, whose key is not stored.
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

// holderReference returns the device's name in certificates: its serial and a sequence number.
func (c *Card) holderReference() string { return c.serial + "00001" }

// loadOrCreateCertificate returns the content of file 2F02: the device's certificate followed by
// its issuer's. The test issuer stands in for the vendor, who certifies real cards. A card stored
// by an old release may have a self-signed certificate instead. When it writes a new certificate
// to dir, it also writes the test issuer's root certificate to TestRootFile.
func (c *Card) loadOrCreateCertificate(dir string) ([]byte, error) {
	path := filepath.Join(dir, "certificate")
	if dir != "" {
		if content, err := os.ReadFile(path); err == nil || !os.IsNotExist(err) {
			return content, err
		}
	}

	template := cvc.Template{Authority: testIssuerName, Holder: c.holderReference(), Public: &c.identity.PublicKey}
	content, err := testChain(template)
	if err != nil {
		return content, err
	}
	if c.quirks.RequestFirst { // on some cards, the file starts with a certificate request
		request, err := template.Request(signer(c.identity), template.Authority, signer(c.identity))
		content = append(request, content...)
		if err != nil {
			return content, err
		}
	}
	if dir == "" {
		return content, nil
	}
	if err := secret.WriteFile(filepath.Join(dir, TestRootFile), TestRoot()); err != nil {
		return nil, err
	}
	return content, secret.WriteFile(path, content)
}

// certificateRequest returns a certificate request for a newly generated key pair, signed by both
// the new key and the device authentication key.
func (c *Card) certificateRequest(object hsm.Object, authority, holder string) ([]byte, error) {
	sign := func(digest []byte) ([]byte, error) { return c.selfSign(object, digest) }
	template := cvc.Template{Authority: authority, Holder: holder, Public: object.Public}
	return template.Request(sign, c.holderReference(), signer(c.identity))
}
