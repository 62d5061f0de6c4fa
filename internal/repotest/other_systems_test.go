package repotest

import (
	"testing"

	"github.com/keycustodian/keycustodian/internal/testtier"
)

// Nodes compile on macOS, and so do the tests of the packages that they consist of.
func TestOtherSystems(t *testing.T) {
	testtier.Long(t)
	t.Chdir(root)
	t.Setenv("GOOS", "darwin")
	t.Setenv("GOARCH", "arm64")
	if err := newTypeChecker(t).check(t, ".", "-test", "./internal/...", "./hsm/...", "./dkek/...", "./fsm", "./transport"); err != nil {
		t.Error(err)
	}
}
