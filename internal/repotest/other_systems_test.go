package repotest

import "testing"

// Nodes compile on macOS, and so do the tests of the packages that they consist of.
func TestOtherSystems(t *testing.T) {
	t.Chdir(root)
	t.Setenv("GOOS", "darwin")
	t.Setenv("GOARCH", "arm64")
	if err := newTypeChecker(t).check(t, ".", "-test", "./internal/...", "./hsm/...", "./dkek/...", "./fsm", "./transport"); err != nil {
		t.Error(err)
	}
}
