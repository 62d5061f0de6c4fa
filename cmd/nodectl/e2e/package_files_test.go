package e2e

import (
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/releasetest"
	"github.com/keycustodian/keycustodian/internal/testcache"
)

// lastRelease returns the name and the commit of the newest release in the changelog.
func lastRelease(t *testing.T) (name, commit string) {
	t.Helper()
	changes, err := os.ReadFile("../../../CHANGELOG.md")
	found := regexp.MustCompile(`(?m)^## (\S+) \(commit (\w+)\)`).FindSubmatch(changes)
	if found == nil {
		t.Fatalf("the changelog names no release: %v", err)
	}
	return string(found[1]), string(found[2])
}

// releasedPackages returns a folder with the deb of the last release, made by that release's own tool, with its scripts and units.
func releasedPackages(t *testing.T) string {
	t.Helper()
	name, commit := lastRelease(t)
	program := releasetest.Release{Commit: commit}.Nodectl(t)
	return testcache.Path(t, "packages-"+commit+"-"+runtime.GOARCH, func(folder string) {
		mustRun(t, `git -C ../../.. archive "$1" | tar -C "$2" -x
cd "$2/packaging"
go run "$3" . -out "$4" -program "$5" -version "$6"`, commit, t.TempDir(), proctest.Trimpath(), folder, program, name)
	})
}

// presentPackages returns a folder with both debs and the archive of this checkout. All have the nodectl of the other tests,
// so the package for hardware lacks the drivers.
func presentPackages(t *testing.T) string {
	t.Helper()
	program := proctest.Program(t, "nodectl")
	folder := filepath.Join(filepath.Dir(program), "packages")
	if _, err := os.Stat(folder); err != nil {
		mustRun(t, `cd ../../../packaging && go run "$1" . -out "$2" -program "$3" -version 999`, proctest.Trimpath(), folder, program)
	}
	return folder
}

// download puts packages where make packages leaves them.
func (p *place) download(folder string) {
	p.site.t.Helper()
	mustRun(p.site.t, `rm -rf "$2"; mkdir -p "$2"; cp -l "$1"/* "$2" || cp "$1"/* "$2"`, folder, p.path("bin/packages"))
}
