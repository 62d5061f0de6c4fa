package e2e

import (
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The script turns dual control on, so it has a cluster of its own.
func TestACAIsImported(t *testing.T) {
	testtier.Programs(t, "openssl")
	scripts(t, proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d")), "testdata/import_ca")
}
