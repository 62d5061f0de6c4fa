//go:build pkcs11 && linux

package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// One of the nodes has a SoftHSM2 token, whose arithmetic is independent of ours.
func TestGenericCurvesInAToken(t *testing.T) {
	testtier.Programs(t, "openssl")
	t.Parallel()
	program, err := exec.LookPath(realCommand)
	if err != nil {
		t.Fatal(err)
	}
	d := proctest.StartDev(t, program, filepath.Join(t.TempDir(), "d"), "--device", "soft,pkcs11")
	openssl := func(args ...string) string {
		t.Helper()
		out, err := exec.CommandContext(t.Context(), "openssl", args...).CombinedOutput()
		if err != nil {
			t.Fatalf("openssl %v: %v\n%s", args, err, out)
		}
		return string(out)
	}
	message, signature := fileWith(t, "a message"), d.Path("signature")
	for _, curve := range []string{"brainpoolP384r1", "secp256k1"} {
		name, private, shared := "ecdsa-"+strings.ToLower(curve), d.Path(curve+".key"), d.Path(curve+".shared")
		d.Must("key", "create", name, "--type", name, "--usage", "sign,derive", "--copies", "1")
		public := fileWith(t, d.Must("key", "public", name))
		d.Must("key", "sign", name, "--in", message, "--hash", "sha256", "--out", signature)
		openssl("dgst", "-sha256", "-verify", public, "-signature", signature, message)

		openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:"+curve, "-out", private)
		d.Must("key", "derive", name, "--peer", fileWith(t, openssl("pkey", "-in", private, "-pubout")), "--out", shared)
		got, err := os.ReadFile(shared)
		if err != nil || string(got) != openssl("pkeyutl", "-derive", "-inkey", private, "-peerkey", public) {
			t.Errorf("%s: OpenSSL derives another secret, or %v", curve, err)
		}

		d.Must("key", "import", name+"-imported", private, "--copies", "1", "--yes")
		openssl("dgst", "-sha256", "-sign", private, "-out", signature, message)
		d.Must("key", "verify", name+"-imported", "--in", message, "--hash", "sha256", "--sig", signature)
	}
}
