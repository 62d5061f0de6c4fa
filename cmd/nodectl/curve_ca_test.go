//go:build pkcs11 && linux

package main

import (
	_ "embed"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

//go:embed testdata/curve_ca.sh
var curveCAScript string

// A CA whose key is in SoftHSM2 exchanges requests, certificates and CRLs with OpenSSL.
func TestACAOnGenericCurves(t *testing.T) {
	testtier.Slowest(t)
	testtier.Programs(t, "openssl", "softhsm2-util")
	t.Parallel()
	program, err := exec.LookPath(realCommand)
	if err != nil {
		t.Fatal(err)
	}
	d := proctest.StartDev(t, program, filepath.Join(t.TempDir(), "d"), "--device", "soft,pkcs11")
	for _, c := range []struct{ caCurve, otherCurve, hash string }{
		{"brainpoolP256r1", "P-224", "SHA256"},
		{"brainpoolP384r1", "P-256", "SHA384"},
		{"brainpoolP512r1", "secp256k1", "SHA512"},
		{"secp256k1", "brainpoolP256r1", "SHA256"},
	} {
		shell := exec.Command("sh", "-exc", curveCAScript, "sh", c.caCurve, c.otherCurve, c.hash)
		shell.Dir, shell.Env = t.TempDir(), slices.Concat(os.Environ(), d.Env(), []string{"PROGRAM=" + program})
		if out, err := shell.CombinedOutput(); err != nil {
			t.Fatalf("%+v: %v\n%s", c, err, out)
		}
	}
}
