// Package releasetest lists the releases, and builds their programs from the Git history. Only tests import it.
//
// Tests of a rolling upgrade run the programs of [Previous]. Tests of stored data cover [All] releases.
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

	"github.com/keycustodian/keycustodian/dev/testcache"
)

// Release is a released version. Its samples are in testdata/released/COMMIT.
type Release struct{ Name, Commit string }

// All returns the releases, the oldest first.
func All() []Release {
	return []Release{
		{"0.1.0", "71ddf92"}, {"0.2.0", "62f5b3d"}, {"0.3.0", "1ba50a7"}, {"0.4.0", "8ce9ebc"},
		{"0.5.0", "1a1e1fe"}, {"0.6.0", "76754b5"}, {"0.7.0", "82e449c"}, {"0.8.0", "9a7fe07"},
	}
}

// Previous returns the newest release, which is the only one whose programs work with this build.
func Previous() Release {
	all := All()
	return all[len(all)-1]
}

// Since reports whether r is the named release or a later one. It panics if no release has that name.
func (r Release) Since(name string) bool {
	all := All()
	first := slices.IndexFunc(all, func(other Release) bool { return other.Name == name })
	return slices.Contains(all[first:], r)
}

// source returns a folder with the source of the release. All tests share it, so none may change it.
func (r Release) source(t testing.TB) string {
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

// Nodectl returns the path of the release's nodectl, which is built once on a machine.
func (r Release) Nodectl(t testing.TB) string {
	t.Helper()
	source := r.source(t)
	return testcache.Path(t, "nodectl-"+r.Commit+"-"+runtime.GOARCH, func(program string) {
		build(t, source, program, "./cmd/nodectl")
	})
}

// Sealedkv returns the path of the release's sealedkv, which is built once on a machine.
func (r Release) Sealedkv(t testing.TB) string {
	t.Helper()
	source := r.source(t)
	return testcache.Path(t, "sealedkv-"+r.Commit+"-"+runtime.GOARCH, func(program string) {
		build(t, source, program, "./cmd/sealedkv")
	})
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
	const newest = "dev/newest/newest.mod"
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
