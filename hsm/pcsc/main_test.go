//go:build pkcs11 && linux

package pcsc_test

import (
	"bytes"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// childProcess is the variable that is set in the process of a single test.
const childProcess = "KEYCUSTODIAN_TEST_CHILD"

func TestMain(m *testing.M) {
	if os.Getenv(rigProcess) == "" {
		flag.Set("test.parallel", "4") // the tests mostly wait for pcscd; the command line overrides this
		os.Exit(m.Run())
	}
	if err := beRig(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// ranInChild runs a test that needs pcscd in a process of its own, in parallel with other tests. In
// that process it returns false. One process cannot run two such tests at once: the socket of pcscd
// is in its environment, and the tests count its helpers.
func ranInChild(t *testing.T) bool {
	t.Helper()
	testtier.Root(t)
	testtier.Programs(t, "pcscd", "opensc-tool")
	if os.Getenv(childProcess) != "" {
		return false
	}
	t.Parallel()
	self, err := os.Executable()
	must(t, err)
	child := exec.Command(self, "-test.run=^"+t.Name()+"$", "-test.v", "-test.timeout=9m", fmt.Sprint("-test.short=", testing.Short()))
	child.Env = append(os.Environ(), childProcess+"=1")
	if out, err := child.CombinedOutput(); err != nil || !bytes.Contains(out, []byte("--- PASS: "+t.Name()+" ")) {
		t.Errorf("%v\n%s", err, out)
	}
	return true
}
