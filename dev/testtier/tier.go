// Package testtier assigns tests to tiers, so that slow tests and those with external dependencies run only on request.
//
//	make test           tests that do not call this package, and require only Go
//	.ci/run             also those that call [Long], [Programs], [Files] or [Root]
//	make test-all       also those that call [Slowest]
//	make release-check  also those that call [Release]
//
// A test that belongs to a higher tier than the selected one is skipped. Otherwise a missing dependency fails the test.
// An environment variable selects the tier:
//
//	KEYCUSTODIAN_TESTS=all go test -run TestAgent ./cmd/nodectl/e2e
package testtier

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// Variable is the environment variable that names the tier: empty, [Most], [All] or [BeforeRelease].
const Variable = "KEYCUSTODIAN_TESTS"

// The values of [Variable].
const (
	Most          = "most"
	All           = "all"
	BeforeRelease = "release"
)

// The messages of skipped tests begin with these texts. dev/testrun looks for them.
const (
	SkippedUntilAll     = "runs with " + Variable + "=" + All
	SkippedUntilRelease = "runs with " + Variable + "=" + BeforeRelease
)

// Long marks a test that needs only Go, but takes too long for every run.
func Long(t testing.TB) {
	t.Helper()
	skipInDefaultTier(t, "it takes long")
}

// Programs marks a test that starts the named programs, which are not part of Go.
func Programs(t testing.TB, names ...string) {
	t.Helper()
	skipInDefaultTier(t, "it needs "+strings.Join(names, ", "))
	for _, name := range names {
		if _, err := exec.LookPath(name); err != nil {
			t.Fatalf("%v: make deps installs it", err)
		}
	}
}

// Files marks a test that needs files of a Debian package. Each pattern must match one.
func Files(t testing.TB, patterns ...string) {
	t.Helper()
	skipInDefaultTier(t, "it needs "+strings.Join(patterns, ", "))
	for _, pattern := range patterns {
		if found, _ := filepath.Glob(pattern); len(found) == 0 {
			t.Fatalf("%s is missing: make deps installs it", pattern)
		}
	}
}

// Root marks a test that needs the rights of root, for example to mount a disk.
func Root(t testing.TB) {
	t.Helper()
	skipInDefaultTier(t, "it needs root")
	if os.Geteuid() != 0 {
		t.Fatal("this test needs root")
	}
}

// Slowest marks a test that a complete .ci/run omits, because that run must end within 90 minutes on two slow cores.
// Use it for further seeds or rows of a test, or for a long scenario whose steps have shorter tests of their own.
func Slowest(t testing.TB) {
	t.Helper()
	if tier := currentTier(t); tier == "" || tier == Most {
		t.Skip(SkippedUntilAll + ": it is among the slowest")
	}
}

// Release marks a test that takes many minutes, or programs that must be built first.
func Release(t testing.TB) {
	t.Helper()
	if currentTier(t) != BeforeRelease {
		t.Skip(SkippedUntilRelease)
	}
}

func skipInDefaultTier(t testing.TB, why string) {
	t.Helper()
	if currentTier(t) == "" {
		t.Skip(SkippedUntilAll + ": " + why)
	}
}

func currentTier(t testing.TB) string {
	t.Helper()
	value := os.Getenv(Variable)
	if !slices.Contains([]string{"", Most, All, BeforeRelease}, value) {
		t.Fatalf("%s is %q: want %q, %q, %q or nothing", Variable, value, Most, All, BeforeRelease)
	}
	return value
}
