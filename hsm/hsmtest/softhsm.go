package hsmtest

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

// SoftHSM creates a temporary SoftHSM2 token for each label and returns the path of the PKCS #11
// module. It sets SOFTHSM2_CONF, so that the test and its child processes see only these tokens,
// and therefore cannot be used in parallel tests. It requires Debian's softhsm2 package.
func SoftHSM(t testing.TB, pin, soPIN string, labels ...string) (module string) {
	t.Helper()
	// On a disk, SoftHSM2 waits for each attribute of a key, a tenth of a second in all.
	dir, err := os.MkdirTemp("/dev/shm", "tokens")
	if err != nil {
		dir = t.TempDir()
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	conf, tokens := filepath.Join(dir, "softhsm2.conf"), filepath.Join(dir, "tokens")
	if err := os.Mkdir(tokens, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(conf, fmt.Appendf(nil,
		"directories.tokendir = %s\nobjectstore.backend = file\nlog.level = ERROR\n", tokens),
		0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("SOFTHSM2_CONF", conf)
	for _, label := range labels {
		if out, err := exec.Command("softhsm2-util", "--init-token", "--free", "--label", label,
			"--so-pin", soPIN, "--pin", pin).CombinedOutput(); err != nil {
			t.Fatalf("softhsm2-util: %v: %s", err, out)
		}
	}
	return "/usr/lib/softhsm/libsofthsm2.so"
}
