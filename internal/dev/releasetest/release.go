// Package releasetest compares the behaviour of this build with that of the released versions, whose programs it
// builds from the Git history. Only tests import it.
//
// Start with [Each], which runs a subtest for each release. The file differences.txt lists the permitted differences.
// [Release.Differences] fails a test both for an unlisted difference and for a listed one that does not occur.
package releasetest

import (
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testcache"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// Release is a released version. Its samples are in testdata/released/COMMIT.
type Release struct {
	Name, Commit string
	// Upgraded is the command version that its clusters have with nodes of this build, until cluster upgrade.
	Upgraded int
}

// all lists the releases, the oldest first.
var all = []Release{
	{"0.1.0", "71ddf92", 10}, {"0.2.0", "62f5b3d", 10}, {"0.3.0", "1ba50a7", 10}, {"0.4.0", "8ce9ebc", 11},
	{"0.5.0", "1a1e1fe", 12}, {"0.6.0", "76754b5", 13}, {"0.7.0", "82e449c", 13},
}

// Newest returns the newest release.
func Newest() Release { return all[len(all)-1] }

// Each runs a subtest for every release: for the newest with make test-all, for the others with make release-check.
// The name of the calling test must begin with TestReleased, because make compatibility selects tests by that.
func Each(t *testing.T, test func(*testing.T, Release)) {
	t.Helper()
	testtier.Programs(t, "git", "tar")
	if !strings.HasPrefix(t.Name(), "TestReleased") {
		t.Fatal("the name of this test must begin with TestReleased")
	}
	if testing.Short() {
		t.Skip("takes long: it runs the programs or scripts of a release")
	}
	for i, r := range all {
		t.Run(r.Name, func(t *testing.T) {
			if i < len(all)-1 {
				testtier.Release(t)
			}
			test(t, r)
		})
	}
}

// Source returns a folder with the source of the release. All tests share it, so none may change it.
func (r Release) Source(t testing.TB) string {
	t.Helper()
	return testcache.Path(t, "source-"+r.Commit, func(folder string) {
		archive := filepath.Join(t.TempDir(), "source.tar")
		if out, err := exec.Command("git", "-C", repoRoot(t),
			"archive", "--output", archive, r.Commit).CombinedOutput(); err != nil {
			t.Fatalf("the test needs commit %s in the history of this checkout: fetch all of it (git fetch --unshallow): %v\n%s",
				r.Commit, err, out)
		}
		if err := os.Mkdir(folder, 0o755); err != nil {
			t.Fatal(err)
		}
		run(t, folder, "tar", "-xf", archive)
	})
}

// repoRoot returns the top folder of this checkout.
func repoRoot(t testing.TB) string {
	t.Helper()
	return strings.TrimSpace(run(t, ".", "git", "rev-parse", "--show-toplevel"))
}

// Has reports whether the release's source contains one of the files. A test uses it to find out
// whether the release has a feature, and passes every path that the feature's file has had.
func (r Release) Has(t testing.TB, paths ...string) bool {
	t.Helper()
	for _, path := range paths {
		if _, err := os.Stat(filepath.Join(r.Source(t), path)); err == nil {
			return true
		}
	}
	return false
}

// Nodectl returns the path of the release's nodectl, which is built once on a machine.
func (r Release) Nodectl(t testing.TB) string {
	t.Helper()
	source := r.Source(t)
	return testcache.Path(t, "nodectl-"+r.Commit+"-"+runtime.GOARCH, func(program string) {
		build(t, source, program, "./cmd/nodectl")
	})
}

// Sealedkv returns the path of the release's sealedkv, which is built once on a machine.
func (r Release) Sealedkv(t testing.TB) string {
	t.Helper()
	source := r.Source(t)
	return testcache.Path(t, "sealedkv-"+r.Commit+"-"+runtime.GOARCH, func(program string) {
		build(t, source, program, "./cmd/sealedkv")
	})
}

// Build compiles a Go file of package main with the packages of the release, and returns the path of the program.
func (r Release) Build(t testing.TB, file string) string {
	t.Helper()
	content, err := os.ReadFile(file) // so go test repeats the test when the file has changed
	if err != nil {
		t.Fatal(err)
	}
	program := filepath.Join(t.TempDir(), "program")
	if err := os.WriteFile(program+".go", content, 0o600); err != nil {
		t.Fatal(err)
	}
	build(t, r.Source(t), program, program+".go")
	return program
}

// build uses the -trimpath of the test's own build, so that the standard library is not compiled again.
func build(t testing.TB, source, program, what string) {
	t.Helper()
	info, ok := debug.ReadBuildInfo()
	trim := ok && slices.Contains(info.Settings, debug.BuildSetting{Key: "-trimpath", Value: "true"})
	run(t, source, "go", "build", "-buildvcs=false", "-trimpath="+strconv.FormatBool(trim), "-ldflags=-s -w",
		"-modfile="+moduleFile(source), "-o", program, what)
}

// moduleFile returns the module file for a build in source: from release 0.4.0 on, the one with the dependencies that
// the release ships. It must be passed explicitly, because GOFLAGS may name a module file of this checkout.
func moduleFile(source string) string {
	const newest = "internal/dev/newest/newest.mod"
	if _, err := os.Stat(filepath.Join(source, newest)); err == nil {
		return newest
	}
	return "go.mod"
}

func run(t testing.TB, dir, program string, args ...string) string {
	t.Helper()
	command := exec.Command(program, args...)
	command.Dir = dir
	out, err := command.CombinedOutput()
	if err != nil {
		t.Fatalf("%s in %s: %v\n%s", command, dir, err, out)
	}
	return string(out)
}
