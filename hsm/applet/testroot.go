package applet

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/sha256"

	"github.com/keycustodian/keycustodian/hsm/cvc"
)

// TestRootFile is the name of the file in a new card's directory to which [Open] writes [TestRoot].
const TestRootFile = "test-root.cvc"

// A real card has a chain of card-verifiable certificates (CVCs): the vendor's root certifies an
// issuer, which certifies the card. For emulated cards, these two test authorities take their place.
const (
	testRootName   = "UTTESTROOT00001"
	testIssuerName = "UTEMULATED00001"
)

// TestRoot returns the root certificate of all emulated cards. Anyone can compute its private key,
// so an attestation that verifies against it proves nothing.
func TestRoot() []byte { return testAuthority(testRootName, cvc.RoleRoot) }

// testChain returns the certificate of a device, followed by that of its issuer.
func testChain(device cvc.Template) ([]byte, error) {
	device.Role = cvc.RoleDevice
	certificate, err := device.Certificate(signer(testKey(testIssuerName)))
	return append(certificate, testAuthority(testIssuerName, cvc.RoleIssuer)...), err
}

// testAuthority returns the certificate that the test root issues to itself or to the issuer.
func testAuthority(name string, role cvc.Role) []byte {
	template := cvc.Template{Authority: testRootName, Holder: name, Public: testKey(name).Public(), Role: role}
	certificate, err := template.Certificate(signer(testKey(testRootName)))
	if err != nil {
		panic(err) // all inputs are constants
	}
	return certificate
}

// testKey derives the key of a test authority from its name.
func testKey(name string) *ecdsa.PrivateKey {
	scalar := sha256.Sum256([]byte(name))
	key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), scalar[:])
	if err != nil {
		panic(err) // the names are constants
	}
	return key
}

// signer signs deterministically (RFC 6979), so that the test root always has the same bytes.
func signer(key *ecdsa.PrivateKey) cvc.Signer {
	return func(digest []byte) ([]byte, error) {
		der, err := key.Sign(nil, digest, crypto.SHA256)
		if err != nil {
			return nil, err
		}
		return cvc.Plain(key.Curve, der)
	}
}
