package nodecmd

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

func TestTLSFilesAreWrittenInOrder(t *testing.T) {
	dir := t.TempDir()
	chain, key := filepath.Join(dir, "fullchain.pem"), filepath.Join(dir, "privkey.pem")
	unwritable := filepath.Join(dir, "unmade", "file") // sorts last, and stops the setup before it checks the machine
	for range 20 {
		var output strings.Builder
		s := setup{app: &cli.App{Streams: cli.Streams{Err: &output}}}
		s.tlsFiles = map[string][]byte{chain: {1}, key: {2}, unwritable: {3}}
		if err := s.writeTLSFilesAndCheck(t.Context(), sealPlan{}); err == nil {
			t.Fatal("wrote into a missing directory")
		}
		if want := "wrote " + chain + "\nwrote " + key + "\n"; output.String() != want {
			t.Fatalf("printed %q, want %q", output.String(), want)
		}
	}
}

func TestSetupWarnsIfTheCertificateOmitsTheAddress(t *testing.T) {
	listed := []net.IP{net.IPv4(10, 0, 0, 1)}
	for _, c := range []struct {
		addresses       []net.IP
		listen, transit string
		warns           bool
	}{
		{listed, "10.0.0.4:7400", ":8200", true},
		{listed, "10.0.0.1:7400", "0.0.0.0:8200", false},
		{listed, "10.0.0.4:7400", "10.0.0.1:8200", false},
		{listed, "node-d.test:7400", "", false},
		{nil, "10.0.0.4:7400", "", false},
	} {
		key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
		template := &x509.Certificate{IPAddresses: c.addresses}
		certificate, certErr := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
		private, keyErr := x509.MarshalPKCS8PrivateKey(key)
		content := append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}),
			pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private})...)
		path := filepath.Join(t.TempDir(), "both.pem")
		if err := errors.Join(certErr, keyErr, os.WriteFile(path, content, 0o600)); err != nil {
			t.Fatal(err)
		}

		var output strings.Builder
		s := setup{app: &cli.App{Streams: cli.Streams{Err: &output}}}
		s.cfg.APICert, s.cfg.APICertKey, s.cfg.Listen, s.cfg.TransitListen = path, path, c.listen, c.transit
		s.warnIfCertificateOmitsAddress()
		if strings.Contains(output.String(), "connect to 10.0.0.4 will reject it") != c.warns || (!c.warns && output.Len() > 0) {
			t.Errorf("%+v: printed %q", c, output.String())
		}
	}
}
