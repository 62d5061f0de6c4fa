package keycmd

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/node/api"
)

// storedBundle is about a key of an emulated card. Auditors keep such files, so it must stay readable.
func storedBundle(t testing.TB) (content []byte, b bundle) {
	content, err := os.ReadFile("testdata/bundle.json")
	if err == nil {
		err = json.Unmarshal(content, &b)
	}
	if err != nil {
		t.Fatal(err)
	}
	return content, b
}

// attestOffline runs key attest on a bundle, with no cluster and no key file.
func attestOffline(t *testing.T, b bundle, public []byte) (code int, output string, wrote bool) {
	content, _ := json.Marshal(b)
	dir := t.TempDir() + "/"
	args := []string{"key", "attest", "--out", dir + "out"}
	for flag, file := range map[string][]byte{"bundle": content, "root": applet.TestRoot(), "public": public} {
		if err := os.WriteFile(dir+flag, file, 0o600); err != nil {
			t.Fatal(err)
		} else if file != nil {
			args = append(args, "--"+flag, dir+flag)
		}
	}
	var out strings.Builder
	a := &cli.App{
		Streams: cli.Streams{Out: &out, Err: &out}, Getenv: func(string) string { return "" },
		Commands: func(a *cli.App, root *cobra.Command) { root.AddCommand(Command(a)) },
	}
	code = a.Run(t.Context(), args)
	_, err := os.Stat(dir + "out")
	return code, out.String(), err == nil
}

func TestChangedBundles(t *testing.T) {
	for want, c := range map[string]struct {
		change func(b *bundle)
		code   int
	}{
		"nothing: UTTESTROOT00001 is a test root": {func(*bundle) {}, api.ExitDone},
		"stayed in hardware":                      {func(b *bundle) { b.Serial = "" }, api.ExitDone},
		"the card does not sign":                  {func(b *bundle) { b.Key = "renamed" }, api.ExitDone},
		"than that of this version":               {func(b *bundle) { b.Public[40]++ }, api.ExitInvalid},
		"recorded as made by":                     {func(b *bundle) { b.Serial = "DENK0000001" }, api.ExitInvalid},
		"the card's signature":                    {func(b *bundle) { b.Statements[0].Statement[300]++ }, api.ExitInvalid},
		"did not sign":                            {func(b *bundle) { b.Statements[0].Chain[70]++ }, api.ExitInvalid},
		"cannot be checked":                       {func(b *bundle) { b.Statements[0].Format = "tpm" }, api.ExitFailed},
		"not a bundle":                            {func(b *bundle) { b.Format += "0" }, api.ExitFailed},
		"verified": {func(b *bundle) {
			b.Statements = append(b.Statements, b.Statements[0])
			b.Statements[0].Chain = nil
		}, api.ExitDone},
	} {
		_, b := storedBundle(t)
		c.change(&b)
		code, out, wrote := attestOffline(t, b, nil)
		if code != c.code || !strings.Contains(out, want) || wrote != (code == api.ExitDone) {
			t.Errorf("want exit %d and %q, got exit %d, bundle written: %t\n%s", c.code, want, code, wrote, out)
		}
	}
}

func TestBundleIsComparedWithTheAuditorsKey(t *testing.T) {
	_, b := storedBundle(t)
	attested, _ := x509.ParsePKIXPublicKey(b.Public)
	other, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	blank := &x509.Certificate{}
	right, _ := x509.CreateCertificate(rand.Reader, blank, blank, attested, other)
	wrong, _ := x509.CreateCertificate(rand.Reader, blank, blank, other.Public(), other)
	request, _ := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{}, other)
	inPEM := func(kind string, der []byte) []byte { return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}) }
	for want, files := range map[int][][]byte{
		api.ExitDone:    {b.Public, inPEM("PUBLIC KEY", b.Public), right, inPEM("CERTIFICATE", right)},
		api.ExitInvalid: {wrong, request, append(inPEM("CERTIFICATE", wrong), inPEM("CERTIFICATE", right)...)},
		api.ExitFailed:  {{}, applet.TestRoot()},
	} {
		for i, file := range files {
			if code, out, _ := attestOffline(t, b, file); code != want || strings.Contains(out, "matches") != (want == 0) {
				t.Errorf("file %d: exit %d, want %d\n%s", i, code, want, out)
			}
		}
	}
}

func TestRootsAsPeopleSaveThem(t *testing.T) {
	raw := applet.TestRoot()
	for _, saved := range []string{
		string(raw), string(raw) + "\r\n", fmt.Sprintf("\uFEFF%X\r\n", raw), fmt.Sprintf("% x", raw),
		base64.StdEncoding.EncodeToString(raw), string(pem.EncodeToMemory(&pem.Block{Type: "CV CERTIFICATE", Bytes: raw})),
	} {
		if root, err := parseRoot([]byte(saved)); err != nil || root.SHA256 != sha256.Sum256(raw) {
			t.Errorf("%.30q: %v", saved, err)
		}
	}
}

func FuzzBundle(f *testing.F) {
	content, genuine := storedBundle(f)
	f.Add(content, fmt.Appendf(nil, "%x", applet.TestRoot()))
	f.Fuzz(func(t *testing.T, content, savedRoot []byte) {
		claim, err := parseBundle(content)
		root, rootErr := parseRoot(savedRoot)
		if err != nil || rootErr != nil {
			return
		}
		r, err := attestCheck{claim: claim, root: root}.run()
		if err == nil && r.exitError() == nil && (r.Serial != genuine.Serial || !bytes.Equal(claim.Public, genuine.Public)) {
			t.Errorf("verified: %+v", r)
		}
	})
}
