package e2e

import (
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestAdviceForACodeSigningKey(t *testing.T) {
	testtier.Programs(t, "osslsigncode")
	testtier.Files(t, "/usr/lib/*/pkcs11/p11-kit-client.so", "/usr/lib/*/engines-3/pkcs11.so")
	t.Parallel()
	d := proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d"), "--nodes", "1")
	scripts(t, d, "testdata/certified")
}
