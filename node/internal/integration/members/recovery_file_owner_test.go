package members_test

import (
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestAHoldByRootLeavesTheFolderToTheNode(t *testing.T) {
	testtier.Root(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	c := nodetest.StartWith(t, 1, nodetest.Options{Dir: t.TempDir(), Blank: true})
	c.CrashAll()
	dir, outside := c.Members[0].Config.Dir, filepath.Join(t.TempDir(), "outside")
	clustertest.Must(t, errors.Join(exec.Command("chown", "-R", "1234:5678", dir).Run(), os.WriteFile(outside, nil, 0o600),
		os.Link(outside, dir+"/hard.link"), os.Symlink(outside, dir+"/symbolic.link")))
	clustertest.Must(t, node.Hold(c.Members[0].Config))
	clustertest.Must(t, filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil && (atomicfile.OwnerOf(info).User == 1234) == strings.HasSuffix(path, ".link") {
			t.Errorf("%s belongs to %v", path, atomicfile.OwnerOf(info))
		}
		return err
	}))
}
