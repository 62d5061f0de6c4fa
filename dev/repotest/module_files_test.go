package repotest

import (
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The second module file, which our own programs are built with, has no older version than go.mod.
func TestNewestIsNotOlder(t *testing.T) {
	t.Chdir(root)
	newest := map[string]string{}
	for _, required := range readModuleFile(t, "dev/newest/newest.mod").Require {
		newest[required.Path] = required.Version
	}
	for _, required := range readModuleFile(t, "go.mod").Require {
		got := newest[required.Path]
		if got == "" && required.Indirect {
			continue // newer versions of others can do without it
		}
		if slices.Compare(numbers(got), numbers(required.Version)) < 0 {
			t.Errorf("dev/newest/newest.mod has version %q of %s, and go.mod has %s: edit it, "+
				"then run `go mod tidy -modfile=dev/newest/newest.mod`",
				got, required.Path, required.Version)
		}
	}
}

// Under make, the tests run with the versions that ship. Without this test, they would still pass if the Makefile
// fell back to go.mod.
func TestMakeTestsTheShippedVersions(t *testing.T) {
	testtier.Programs(t, "make")
	t.Chdir(root)
	dependOn(".")
	for _, target := range []string{"test", "plain-rest", "faults", "hardware", "race", "hosted", "simulate"} {
		// The target's variables apply to its prerequisites, and make stops at the first one that fails.
		probe := "probe: ; @echo $$GOFLAGS; false\n" + target + ": probe"
		command := exec.Command("make", "--no-print-directory", "--old-file=deps", "--eval", probe, target)
		command.Env = append(os.Environ(), "GOFLAGS=", "MAKEFLAGS=")
		if out, _ := command.CombinedOutput(); !strings.Contains(string(out), "/dev/newest/newest.mod") {
			t.Errorf("make %s does not use newest.mod: %s", target, out)
		}
	}
}

// numbers returns the numbers in a version, by which versions are in order.
func numbers(version string) []int {
	var all []int
	for _, digits := range regexp.MustCompile(`\d+`).FindAllString(version, -1) {
		n, _ := strconv.Atoi(digits)
		all = append(all, n)
	}
	return all
}
