package clients

import (
	"archive/zip"
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"io"
	"math/big"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// signer makes a key of the token's cluster a crypto.Signer for crypto/x509.
type signer struct {
	*token
	name   string
	public crypto.PublicKey
}

func (s signer) Public() crypto.PublicKey { return s.public }

func (s signer) Sign(_ io.Reader, digest []byte, options crypto.SignerOpts) ([]byte, error) {
	return s.custodian.Sign(s.Context(), s.name, digest, options)
}

// certify writes a self-signed certificate for a key into the agent's folder of certificates.
func (s *token) certify(name string, public crypto.PublicKey) {
	s.Helper()
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name}, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageCodeSigning},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, signer{s, name, public})
	if err != nil {
		s.Fatal(err)
	}
	write(s.T, s.certificates, name+".crt", string(der))
}

func TestJarsigner(t *testing.T) {
	dir := shortDir(t)
	s := serveToken(t, filepath.Join(dir, "agent"))
	for name, kind := range map[string]string{"ec": "ecdsa-p256", "rsa": "rsa-2048"} {
		s.certify(name, s.create(name, kind))
	}
	write(t, dir, "java.cfg", "name = keycustodian\nlibrary = "+clientModule(t, "")+"\n")
	for _, name := range []string{"ec", "rsa"} {
		archive, err := os.Create(filepath.Join(dir, "app.jar"))
		if err != nil {
			t.Fatal(err)
		}
		files := zip.NewWriter(archive)
		if _, err := files.Create("file"); err != nil {
			t.Fatal(err)
		}
		if err := files.Close(); err != nil {
			t.Fatal(err)
		}
		archive.Close()
		run(t, dir, []string{"P11_KIT_SERVER_ADDRESS=unix:path=" + s.socket}, "jarsigner",
			"-keystore", "NONE", "-storetype", "PKCS11", "-storepass", "none", "-addprovider", "SunPKCS11", "-providerArg", "java.cfg", "app.jar", name)
		if said := run(t, dir, nil, "jarsigner", "-verify", "-verbose", "-certs", "app.jar"); !strings.Contains(said, "jar verified") ||
			!strings.Contains(said, "CN="+name) {
			t.Errorf("%s: the archive is not signed:\n%s", name, said)
		}
	}
}
