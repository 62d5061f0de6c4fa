package e2e

import (
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestAClusterImportsItsOwnBackup(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	dev := proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d"), "--nodes", "1")
	scripts(t, dev, "testdata/own_backup")
}
