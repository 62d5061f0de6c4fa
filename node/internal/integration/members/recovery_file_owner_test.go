package members_test

import (
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestRecoveryByRootLeavesTheFolderToTheNode(t *testing.T) {
	testtier.Root(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	c := nodetest.StartWith(t, 3, nodetest.Options{Dir: t.TempDir()})
	clustertest.MakeKeys(t, c.Leader(), "k", 1)
	clustertest.AwaitCopies(t, c, c.Members[0], 3, "k-0")
	c.CrashAll()
	dir, outside := c.Members[0].Config.Dir, filepath.Join(t.TempDir(), "outside")
	clustertest.Must(t, errors.Join(exec.Command("chown", "-R", "1234:5678", dir).Run(), os.WriteFile(outside, nil, 0o600),
		os.Link(outside, dir+"/hard.link"), os.Symlink(outside, dir+"/symbolic.link")))
	s := clustertest.OpenStopped(t, c, c.Members[0])
	plan, err := s.PlanRecovery(t.Context(), node.RecoverOptions{Lost: []string{"node-1", "node-2"}})
	clustertest.Must(t, err)
	clustertest.Must(t, errors.Join(s.Recover(t.Context(), plan, clustertest.SignedBy(t, plan, c.Operators...)), s.Close()))
	clustertest.Must(t, filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil && (atomicfile.OwnerOf(info).User == 1234) == strings.HasSuffix(path, ".link") {
			t.Errorf("%s belongs to %v", path, atomicfile.OwnerOf(info))
		}
		return err
	}))
}
