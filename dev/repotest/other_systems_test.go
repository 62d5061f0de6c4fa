package repotest

import (
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The programs compile for macOS, and so do the tests of the packages that nodes consist of.
func TestOtherSystems(t *testing.T) {
	testtier.Long(t)
	t.Chdir(root)
	t.Setenv("GOOS", "darwin")
	t.Setenv("GOARCH", "arm64")
	checker := newTypeChecker(t)
	if err := checker.check(t, ".", "./cmd/nodectl", "./cmd/age-plugin-keycustodian"); err != nil {
		t.Error(err)
	}
	if err := checker.check(t, ".", "-test", "./internal/...", "./hsm/...", "./dkek/...", "./fsm", "./transport"); err != nil {
		t.Error(err)
	}
}
