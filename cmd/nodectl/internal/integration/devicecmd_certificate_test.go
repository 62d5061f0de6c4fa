package integration_test

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/cvc"
)

func TestTheCertificateOfAKeyIsShown(t *testing.T) {
	const pin = "271828"
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	uri, change := initialisedCard(t, pin)
	var certificate []byte
	change(func(d hsm.Device) {
		must(d.Login(t.Context(), hsm.NewSecret([]byte(pin))))
		_, err := d.ImportShare(t.Context(), hsm.NewSecret(bytes.Repeat([]byte{1}, 32)))
		must(err)
		key, err := d.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{Label: "web"})
		must(err)
		template, issuer := &x509.Certificate{}, ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
		certificate, err = x509.CreateCertificate(rand.Reader, template, template, key.Public, issuer)
		must(err)
	})
	card, err := applet.Open(applet.Options{Dir: strings.TrimPrefix(uri, "card:")})
	must(err)
	data := cvc.Append([]byte{0x54, 2, 0, 0}, 0x53, certificate)
	card.Transmit([]byte("\x00\xA4\x04\x00\x0B\xE8\x2B\x06\x01\x04\x01\x81\xC3\x1F\x02\x01\x00")) // SELECT
	card.Transmit([]byte("\x00\x20\x00\x81\x06" + pin))                                           // VERIFY
	card.Transmit(append([]byte{0, 0xD7, 0xCE, 1, 0, byte(len(data) >> 8), byte(len(data))}, data...))
	must(card.Close())

	pinFile := filepath.Join(t.TempDir(), "pin")
	must(os.WriteFile(pinFile, []byte(pin), 0o600))
	for _, command := range []string{"init", "objects"} { // init stops at its confirmation
		var out bytes.Buffer
		a := &cli.App{
			Streams: cli.Streams{In: strings.NewReader(""), Out: &out, Err: &out},
			Getenv:  func(name string) string { return map[string]string{"XDG_STATE_HOME": t.TempDir()}[name] },
			Devices: proctest.OpenDevice, Commands: commands(nil),
		}
		a.Run(t.Context(), []string{"device", command, "--device", uri, "--pin-source", "file:" + pinFile})
		if !strings.Contains(out.String(), `certificate "web"`) {
			t.Errorf("device %s does not name the certificate: %s", command, &out)
		}
	}
}
