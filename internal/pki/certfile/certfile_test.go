package certfile_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"math/big"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/internal/pki/certfile"
	"github.com/keycustodian/keycustodian/internal/text/textfile/textfiletest"
)

const day = 24 * time.Hour

// issue makes a certificate that is valid for this long from now on, and its key, both in PEM.
func issue(t *testing.T, life time.Duration) (cert, key []byte) {
	t.Helper()
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{SerialNumber: big.NewInt(1), NotBefore: time.Now(), NotAfter: time.Now().Add(life)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, private.Public(), private)
	if err != nil {
		t.Fatal(err)
	}
	secret, err := x509.MarshalPKCS8PrivateKey(private)
	if err != nil {
		t.Fatal(err)
	}
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: secret})
}

func write(t *testing.T, path string, content []byte) {
	t.Helper()
	if err := os.WriteFile(path, content, 0o600); err != nil {
		t.Fatal(err)
	}
}

// shows reports whether a pair shows what a PEM file holds.
func shows(p *certfile.Pair, cert []byte) bool {
	block, _ := pem.Decode(cert)
	return p.Current() != nil && bytes.Equal(p.Current().Certificate[0], block.Bytes)
}

func TestRenewedFiles(t *testing.T) {
	dir := t.TempDir()
	at := func(name string) string { return filepath.Join(dir, name) }
	cert, key := issue(t, 90*day)
	write(t, at("cert"), cert)
	write(t, at("key"), key)
	p := certfile.Open(at("cert"), at("key"))
	if !shows(p, cert) || p.ReloadIfChanged() || p.Warning(time.Now()) != "" {
		t.Fatalf("at first: %s", p.Warning(time.Now()))
	}

	next, nextKey := issue(t, 90*day)
	write(t, at("cert"), next) // in place, the key a moment later
	if p.ReloadIfChanged() || !shows(p, cert) || p.Warning(time.Now()) != "" {
		t.Errorf("between the two files: %s", p.Warning(time.Now()))
	}
	if p.ReloadIfChanged() || !strings.Contains(p.Warning(time.Now()), "the previous certificate stays in use") {
		t.Errorf("without its key for longer: %q", p.Warning(time.Now()))
	}
	write(t, at("key"), nextKey)
	if !p.ReloadIfChanged() || !shows(p, next) || p.Warning(time.Now()) != "" {
		t.Errorf("written in place: %s", p.Warning(time.Now()))
	}

	cert, key = issue(t, 90*day)
	write(t, at("new"), cert)
	write(t, at("newkey"), key)
	if err := errors.Join(os.Rename(at("newkey"), at("key")), os.Rename(at("new"), at("cert"))); err != nil {
		t.Fatal(err)
	}
	if !p.ReloadIfChanged() || !shows(p, cert) {
		t.Error("replaced by others: not seen")
	}

	if err := os.Remove(at("key")); err != nil {
		t.Fatal(err)
	}
	p.ReloadIfChanged()
	p.ReloadIfChanged()
	if !shows(p, cert) || !strings.Contains(p.Warning(time.Now()), at("key")) {
		t.Errorf("the key is gone: %q", p.Warning(time.Now()))
	}
}

// Kubernetes replaces a link to the folder, certbot a link to each file.
func TestRenewedLinks(t *testing.T) {
	dir := t.TempDir()
	at := func(name string) string { return filepath.Join(dir, name) }
	var certs [2][]byte
	for i, folder := range []string{"1", "2"} {
		cert, key := issue(t, 90*day)
		certs[i] = cert
		if err := os.Mkdir(at(folder), 0o700); err != nil {
			t.Fatal(err)
		}
		write(t, at(folder+"/cert"), cert)
		write(t, at(folder+"/key"), key)
	}
	if err := errors.Join(os.Symlink("1", at("data")), os.Symlink("data/cert", at("cert")), os.Symlink("data/key", at("key"))); err != nil {
		t.Fatal(err)
	}
	p := certfile.Open(at("cert"), at("key"))
	if err := errors.Join(os.Symlink("2", at("next")), os.Rename(at("next"), at("data"))); err != nil {
		t.Fatal(err)
	}
	if !shows(p, certs[0]) || !p.ReloadIfChanged() || !shows(p, certs[1]) {
		t.Error("the new folder is not seen")
	}
}

// Certificates and keys are read as editors save them, and as openssl writes them.
func TestSavedFiles(t *testing.T) {
	dir := t.TempDir()
	certPath, keyPath := filepath.Join(dir, "cert"), filepath.Join(dir, "key")
	cert, key := issue(t, 90*day)
	certs := textfiletest.Variants(string(cert))
	keys := textfiletest.Variants("-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n" + string(key))
	for how := range certs {
		write(t, certPath, certs[how])
		write(t, keyPath, keys[how])
		if p := certfile.Open(certPath, keyPath); !shows(p, cert) {
			t.Errorf("%s: %s", how, p.Warning(time.Now()))
		}
	}
	other, _ := issue(t, 90*day)
	for content, want := range map[string]string{
		string(other) + string(cert): "does not match", string(other): "does not match", string(cert) + string(other[:80]): "damaged",
	} {
		write(t, certPath, []byte(content))
		if warning := certfile.Open(certPath, keyPath).Warning(time.Now()); !strings.Contains(warning, want) {
			t.Errorf("want %q: %s", want, warning)
		}
	}
	write(t, certPath, cert)
	for content, want := range map[string]string{
		string(cert): "found a certificate rather than a key", "": "any PEM data in key", string(key[:80]): "line 1",
	} {
		write(t, keyPath, []byte(content))
		if warning := certfile.Open(certPath, keyPath).Warning(time.Now()); !strings.Contains(warning, want) || !strings.Contains(warning, keyPath) {
			t.Errorf("want %q: %s", want, warning)
		}
	}
}

func TestTrouble(t *testing.T) {
	dir := t.TempDir()
	at := func(name string) string { return filepath.Join(dir, name) }
	for _, c := range []struct {
		life, in time.Duration
		want     string
	}{
		{90 * day, 75 * day, ""},
		{90 * day, 77 * day, " expires at "},
		{90 * day, 91 * day, " has expired at "},
		{day, 19 * time.Hour, ""},
		{day, 21 * time.Hour, " expires at "},
	} {
		cert, key := issue(t, c.life)
		write(t, at("cert"), cert)
		write(t, at("key"), key)
		p := certfile.Open(at("cert"), at("key"))
		want := c.want
		if want != "" {
			want = at("cert") + want + p.Current().Leaf.NotAfter.UTC().Format(time.RFC3339)
		}
		if got := p.Warning(time.Now().Add(c.in)); !strings.HasPrefix(got, want) || want == "" && got != "" {
			t.Errorf("one for %v after %v: %q, want %q", c.life, c.in, got, want)
		}
	}
	_, other := issue(t, day)
	write(t, at("key"), other)
	for _, files := range [][2]string{{at("cert"), at("key")}, {at("none"), at("key")}, {dir, at("key")}} {
		if p := certfile.Open(files[0], files[1]); p.Current() != nil || !strings.Contains(p.Warning(time.Now()), files[0]) {
			t.Errorf("%q: %q", files, p.Warning(time.Now()))
		}
	}
}
