package pkcs11_test

import (
	"bytes"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/agent/pkcs11"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// issue returns a code signing certificate from ca for the newest version of key.
func (r *rig) issue(ca, key api.Key, days int) []byte {
	r.Helper()
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: key.Name}, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageCodeSigning},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().AddDate(0, 0, days),
		BasicConstraintsValid: true, IsCA: key.Name == ca.Name,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, &x509.Certificate{Subject: pkix.Name{CommonName: ca.Name}},
		publicOf(r.T, key, key.Newest), signer{r, ca.Name, publicOf(r.T, ca, 1)})
	r.noError(err)
	return der
}

func (r *rig) setChain(ref string, chain ...[]byte) {
	r.Helper()
	_, err := r.custodian.SetCertificate(r.Context(), ref, chain)
	r.noError(err)
}

func TestOsslsigncodeAfterARotation(t *testing.T) {
	testtier.Programs(t, "osslsigncode", "openssl")
	testtier.Files(t, modulePattern, enginePattern)
	t.Parallel()
	r := begin(t, pkcs11.Config{})
	ca := r.create(api.KeyCreateRequest{Name: "ca", Type: "ecdsa-p256"})
	r.write("ca.crt", string(certs.EncodePEM([][]byte{r.issue(ca, ca, 900)})))
	r.write("tool.ps1", "Write-Output 1\r\n")
	for _, spec := range []api.KeyCreateRequest{
		{Name: "rsa", Type: "rsa-2048"},
		{Name: "ec", Type: "ecdsa-p256"},
		{Name: "chosen", Type: "ecdsa-p256", Labels: map[string]string{"pkcs11.label": "chosen"}},
	} {
		sign := func(uri, want string) {
			t.Helper()
			signed := filepath.Join(t.TempDir(), "signed.ps1")
			out, err := r.try("osslsigncode", "sign", "-pkcs11module", module, "-pkcs11cert", uri, "-key", uri,
				"-h", "sha256", "-in", "tool.ps1", "-out", signed)
			if !strings.Contains(out, want) || (err == nil) != (want == "Succeeded") {
				t.Errorf("%s: want %q: %v\n%s", uri, want, err, out)
			} else if err == nil {
				if _, err := r.try("osslsigncode", "verify", "-CAfile", "ca.crt", "-in", signed); err != nil {
					t.Errorf("%s: the signature is invalid: %v", uri, err)
				}
			}
		}
		byLabel := "pkcs11:object=" + spec.Name
		r.setChain(spec.Name, r.issue(ca, r.create(spec), 30))
		sign(byLabel, "Succeeded")

		key, err := r.custodian.RotateKey(t.Context(), spec.Name)
		r.noError(err)
		sign(byLabel, "Key function not permitted")
		sign("pkcs11:id="+spec.Name+"%401", "Succeeded")

		// The label still selects the new version for a certificate request.
		r.write("openssl.cnf", engine)
		r.run("openssl", "req", "-new", "-engine", "pkcs11", "-keyform", "engine", "-key", byLabel, "-subj", "/CN=new")
		r.write("openssl.cnf", "")

		if spec.Labels != nil { // both certificates have the label, and the older one expires last
			r.setChain(spec.Name, r.issue(ca, key, 20))
			sign(byLabel, "Key function not permitted")
		}
		r.setChain(spec.Name, r.issue(ca, key, 60))
		sign(byLabel, "Succeeded")
	}
}

func TestKeytoolKeepsTheChain(t *testing.T) {
	testtier.Programs(t, "keytool")
	testtier.Files(t, modulePattern)
	t.Parallel()
	dir := t.TempDir()
	r := begin(t, pkcs11.Config{Prefix: "app/", Certificates: dir, KeepKeys: true})
	ca := r.create(api.KeyCreateRequest{Name: "ca", Type: "ecdsa-p256"})
	key := r.create(api.KeyCreateRequest{Name: "app/release", Type: "ecdsa-p256"})
	root := r.issue(ca, ca, 900)
	r.noError(os.WriteFile(filepath.Join(dir, "root.crt"), root, 0o600))
	r.setChain(key.Name, r.issue(ca, key, 30), root)
	renewed := [][]byte{r.issue(ca, key, 60), root}
	r.write("chain.pem", string(certs.EncodePEM(renewed)))
	r.write("java.cfg", "name = keycustodian\nlibrary = "+module+
		"\nattributes(generate, CKO_PRIVATE_KEY, *) = { CKA_TOKEN = true\nCKA_DECRYPT = true }\n")
	_, err := r.custodian.RotateKey(t.Context(), key.Name) // the alias stays with version 1
	r.noError(err)

	const store = "-keystore NONE -storetype PKCS11 -storepass none -addprovider SunPKCS11 -providerArg java.cfg "
	for _, step := range []struct{ arguments, refusal string }{
		{"-importcert -noprompt -alias app/release -file chain.pem", ""},
		{"-delete -alias app/release", "CKR_ACTION_PROHIBITED"},
		{"-certreq -alias app/release", ""},
		{"-providername SunPKCS11-keycustodian -genkeypair -alias new -keyalg EC -groupname secp256r1 -dname CN=a", ""},
	} {
		out, err := r.try("keytool", strings.Fields(store+step.arguments)...)
		if (err == nil) != (step.refusal == "") || !strings.Contains(out, step.refusal) {
			t.Errorf("%s: %v\n%s", step.arguments, err, out)
		}
		chain, err := r.custodian.Certificate(t.Context(), "app/release@1")
		if !slices.EqualFunc(chain, renewed, bytes.Equal) {
			t.Errorf("after %s the key does not have the renewed chain: %v", step.arguments, err)
		}
	}
}

// failingCustodian fails every signature and RSA decryption with one error code.
type failingCustodian struct {
	custodian.Custodian
	code api.Code
}

func (f failingCustodian) Sign(context.Context, string, []byte, crypto.SignerOpts) ([]byte, error) {
	return nil, &api.Error{Code: f.code}
}

func (f failingCustodian) DecryptRSA(ctx context.Context, key string, ciphertext []byte, options crypto.DecrypterOpts) ([]byte, error) {
	return nil, &api.Error{Code: f.code}
}

func TestEngineReportsTheFirstFailure(t *testing.T) {
	testtier.Programs(t, "openssl")
	testtier.Files(t, modulePattern, enginePattern)
	t.Parallel()
	working := begin(t, pkcs11.Config{})
	working.create(api.KeyCreateRequest{Name: "rsa", Type: "rsa-2048"})
	for code, want := range map[api.Code]string{
		api.CodeUnapproved: "Key function not permitted",
		api.CodeNoQuorum:   "Device error",
	} {
		r := begin(t, pkcs11.Config{Custodian: failingCustodian{working.custodian, code}})
		r.write("openssl.cnf", engine)
		r.write("digest", strings.Repeat("d", 32))
		r.write("ciphertext", strings.Repeat("c", 256))
		for _, operation := range []string{
			"-sign -in digest -pkeyopt digest:sha256",
			"-sign -in digest -pkeyopt digest:sha256 -pkeyopt rsa_padding_mode:pss -pkeyopt rsa_pss_saltlen:digest",
			"-decrypt -in ciphertext -pkeyopt rsa_padding_mode:oaep -pkeyopt rsa_oaep_md:sha256",
		} {
			arguments := strings.Fields("pkeyutl -engine pkcs11 -keyform engine -inkey pkcs11:object=rsa " + operation)
			if out, err := r.try("openssl", arguments...); err == nil || !strings.Contains(out, want) {
				t.Errorf("%s: want %q: %v\n%s", operation, want, err, out)
			}
		}
	}
}

// noError ends the test if there is an error.
func (r *rig) noError(err error) {
	r.Helper()
	if err != nil {
		r.Fatal(err)
	}
}
