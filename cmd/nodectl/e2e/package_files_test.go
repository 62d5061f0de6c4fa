package e2e

import (
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/releasetest"
	"github.com/keycustodian/keycustodian/dev/testcache"
)

// releasedPackages returns a folder with the deb of the previous release, made by that release's own tool.
func releasedPackages(t *testing.T) string {
	t.Helper()
	release := releasetest.Previous()
	name, commit, program := release.Name, release.Commit, release.Nodectl(t)
	return testcache.Path(t, "packages-"+commit+"-"+runtime.GOARCH, func(folder string) {
		mustRun(t, `git -C ../../.. archive "$1" | tar -C "$2" -x
cd "$2/packaging"
go run -modfile= "$3" . -out "$4" -program "$5" -version "$6"`, commit, t.TempDir(), proctest.Trimpath(), folder, program, name)
	})
}

// packing is locked while packages are built.
var packing sync.Mutex

// presentPackages returns a folder with both debs and the archive of this checkout. All have the nodectl of the other tests,
// so the drivers are in all of them with the build tag pkcs11, and otherwise in none.
func presentPackages(t *testing.T) string {
	t.Helper()
	packing.Lock()
	defer packing.Unlock()
	program := proctest.Program(t, "nodectl")
	folder := filepath.Join(filepath.Dir(program), "packages")
	if _, err := os.Stat(folder); err != nil {
		mustRun(t, `cd ../../../packaging && go run -modfile= "$1" . -out "$2" -program "$3" -version 999`, proctest.Trimpath(), folder, program)
	}
	return folder
}

// download puts packages where make packages leaves them.
func (p *place) download(folder string) {
	p.site.t.Helper()
	mustRun(p.site.t, `rm -rf "$2"; mkdir -p "$2"; cp -l "$1"/* "$2" || cp "$1"/* "$2"`, folder, p.path("bin/packages"))
}
