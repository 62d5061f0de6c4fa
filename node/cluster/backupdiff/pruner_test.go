package backupdiff_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/backupdiff"
	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// inRevertibleSite is like inSite. revert returns the node's disk to an image from before the test.
func inRevertibleSite(t *testing.T, test func(t *testing.T, s *site, revert func())) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		disk, image := t.TempDir(), t.TempDir()
		s := &site{t: t, dir: t.TempDir()}
		s.Cluster = nodetest.StartWith(t, 1, nodetest.Options{Dir: disk})
		s.client = s.OperatorConfig(0).Client
		m := s.Members[0]
		s.create("k")
		s.backUp("common")
		m.Close()
		s.must(nil, os.CopyFS(image, os.DirFS(disk)))
		m.Start()
		s.Leader()
		test(t, s, func() {
			m.Close()
			s.must(nil, os.RemoveAll(disk))
			s.must(nil, os.Rename(image, disk))
			m.Start()
			s.Leader()
		})
	})
}

// inForkedSite writes the backups of a node whose disk is reverted after it has created k@2. The node then creates
// another k@2, and destroys k.
func inForkedSite(t *testing.T, test func(*testing.T, *site)) {
	inRevertibleSite(t, func(t *testing.T, s *site, revert func()) {
		m := s.Members[0]
		rotate := func() { s.must(s.client.KeyRotate(t.Context(), api.KeyRequest{Key: "k"})) }
		rotate()
		s.backUp("lost")
		s.create("other")
		s.backUp("continued")

		revert()
		rotate()
		s.backUp("reused")
		s.must(nil, m.ProposeAs(t.Context(), s.Operators[0].Public().Fingerprint(), &fsm.KeyDelete{Name: "k", After: 1}))
		virtualtime.Sleep(2 * time.Minute)
		s.Eventually("k is destroyed", func() bool { return m.View().Count(fsm.TableTombstones) == 2 })
		s.backUp("destroyed")
		test(t, s)
	})
}

func TestPruningComparesKeyMaterial(t *testing.T) {
	inForkedSite(t, func(t *testing.T, s *site) {
		s.must(nil, os.WriteFile(filepath.Join(s.dir, "damaged"), s.read(filepath.Join(s.dir, "reused"))[:999], 0o600))
		var pruner backupdiff.Pruner // shared, so that it has results for the previous newest backup
		for _, row := range []struct{ files, deletable, missing string }{
			{"common lost continued", "common lost", ""},
			{"common lost reused", "common", "(k@2), according to " + filepath.Join(s.dir, "lost")},
			{"common lost reused destroyed", "common reused", "(k@2), according to " + filepath.Join(s.dir, "lost")},
			{"common damaged reused", "common", ""},
			{"common reused damaged", "", ""},
		} {
			deletable := s.findDeletable(&pruner, row.files)
			hasReport := strings.HasSuffix(pruner.Missing, row.missing) && (pruner.Missing == "") == (row.missing == "")
			if deletable != row.deletable || !hasReport {
				t.Errorf("%+v: got %q and %q", row, deletable, pruner.Missing)
			}
		}
	})
}

func TestAKeyFromBeforeARollbackIsFound(t *testing.T) {
	inForkedSite(t, func(t *testing.T, s *site) {
		s.must(nil, os.Remove(filepath.Join(s.dir, "continued")))
		texts := s.find(filepath.Join(s.dir, "destroyed"))
		if len(texts) != 1 || !strings.Contains(texts[0], "(k@2), according to "+filepath.Join(s.dir, "lost")) {
			t.Errorf("got %q", texts)
		}
	})
}

func TestPruningKeepsTheRecordOfADestructionWhileAFileHasTheVersion(t *testing.T) {
	inRevertibleSite(t, func(t *testing.T, s *site, revert func()) {
		m := s.Members[0]
		s.create("payroll")
		s.backUp("live")
		s.must(nil, m.ProposeAs(t.Context(), s.Operators[0].Public().Fingerprint(), &fsm.KeyDelete{Name: "payroll", After: 1}))
		s.Eventually("payroll is destroyed", func() bool { return m.View().Count(fsm.TableTombstones) == 1 })
		s.backUp("destroyed")
		s.backUp("repeated")
		revert()
		s.backUp("reverted")
		s.backUp("newest")
		s.must(nil, os.WriteFile(filepath.Join(s.dir, "damaged"), s.read(filepath.Join(s.dir, "live"))[:999], 0o600))

		var pruner backupdiff.Pruner
		for _, row := range []struct{ files, deletable string }{
			{"common live destroyed repeated", "common live destroyed"},
			{"common live destroyed repeated reverted", "common destroyed"},
			{"live repeated reverted", ""},
			{"live repeated reverted newest", "reverted"},
			{"damaged repeated newest", ""},
			{"common repeated newest", "common repeated"},
		} {
			if got := s.findDeletable(&pruner, row.files); got != row.deletable {
				t.Errorf("%+v: got %q", row, got)
			}
		}
	})
}

// findDeletable returns those of the space-separated names that may be deleted once all but the last have expired.
func (s *site) findDeletable(pruner *backupdiff.Pruner, names string) string {
	var files []backuppolicy.File
	for i, name := range strings.Fields(names) {
		files = append(files, backuppolicy.File{Name: name, Time: time.Unix(int64(i), 0)})
	}
	var deletable []string
	retention := backuppolicy.Retention{Interval: time.Second, Keep: 1}
	for _, f := range slices.Backward(pruner.Deletable(s.t.Context(), s.dir, files, retention)) {
		deletable = append(deletable, f.Name)
	}
	return strings.Join(deletable, " ")
}
