package e2e

import (
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestLoginChange(t *testing.T) {
	testtier.Long(t)
	d := proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d"), "--nodes", "1")
	scripts(t, d, "testdata/login_change")
}
