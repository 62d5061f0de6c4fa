package smartcard_test

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"math/big"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// crypto/x509 refuses a negative serial number, and an underscore in a PrintableString.
func TestAKeyWithAnOldCertificateIsRecognised(t *testing.T) {
	for valid, old := range map[string]string{"ABCD": "\xffBCD", "web-server": "web_server"} {
		card := newCardWith(t, applet.Quirks{})
		device := ready(t, card, smartcard.Options{})
		key, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{Label: "web"})
		must(t, err)
		c := &x509.Certificate{SerialNumber: big.NewInt(0x41424344), Subject: pkix.Name{CommonName: "web-server"}}
		der, err := x509.CreateCertificate(rand.Reader, c, c, key.Public, ed25519.NewKeyFromSeed(make([]byte, 32)))
		must(t, err)
		der = bytes.ReplaceAll(der, []byte(valid), []byte(old))
		card.write(t, 0xCE01, der)

		objects, err := device.List(t.Context())
		must(t, err)
		got := objects[0]
		if got.Type != key.Type || !keytype.PublicKeysEqual(got.Public, key.Public) || !bytes.Equal(got.Certificate.DER, der) {
			t.Errorf("%q: %+v", old, got)
		}
	}
}
