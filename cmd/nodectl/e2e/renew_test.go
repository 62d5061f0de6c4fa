package e2e

import (
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestRenewalAndRolloverCommands(t *testing.T) {
	testtier.Long(t)
	testtier.Programs(t, "openssl")
	scripts(t, proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d")), "testdata/renew")
}
