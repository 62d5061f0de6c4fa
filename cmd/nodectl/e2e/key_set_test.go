package e2e

import (
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The script changes the operators, so it has a cluster of its own.
func TestALockedKeyIsFreed(t *testing.T) {
	testtier.Long(t)
	scripts(t, proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d")), "testdata/key_set")
}

func TestCommandsCanBeRepeated(t *testing.T) {
	testtier.Long(t)
	scripts(t, proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d")), "testdata/repeat")
}
