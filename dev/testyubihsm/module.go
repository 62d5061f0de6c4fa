package testyubihsm

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testcache"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// moduleVariable is the environment variable with the path of a module to test in place of Debian's. Yubico's
// libraries must be installed, or be in the module's directory.
const moduleVariable = "KEYCUSTODIAN_YUBIHSM_MODULE"

const (
	moduleFile    = "yubihsm_pkcs11.so"
	debianRelease = "trixie" // Debian 13
)

// findModule returns the path of Yubico's module. By default it is that of debianRelease, which is downloaded once.
func findModule(t testing.TB) string {
	t.Helper()
	testtier.Programs(t, "mmdebstrap")
	if path := os.Getenv(moduleVariable); path != "" {
		return path
	}
	dir := testcache.Path(t, "yubihsm-pkcs11-"+debianRelease, func(dir string) { unpackModule(t, dir) })
	return filepath.Join(dir, moduleFile)
}

// unpackModule creates dir with the module and Yubico's libraries. It omits the other packages that they depend on,
// because they also run with the C library, OpenSSL and libcurl of Debian 12.
func unpackModule(t testing.TB, dir string) {
	t.Helper()
	root := filepath.Join(t.TempDir(), "root")
	extract := exec.Command("mmdebstrap", "--quiet", "--variant=extract",
		"--include=yubihsm-pkcs11,libyubihsm-http2", debianRelease, root)
	if out, err := extract.CombinedOutput(); err != nil {
		t.Fatalf("mmdebstrap: %v\n%s", err, out)
	}
	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	for _, pattern := range []string{"pkcs11/" + moduleFile, "libyubihsm.so.?", "libyubihsm_http.so.?"} {
		found, _ := filepath.Glob(filepath.Join(root, "usr/lib/*", pattern))
		if len(found) != 1 {
			t.Fatalf("Debian's packages have %d files that match %s, want 1", len(found), pattern)
		}
		content, err := os.ReadFile(found[0])
		if err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(dir, filepath.Base(found[0])), content, 0o644); err != nil {
			t.Fatal(err)
		}
	}
}
