package backupdiff_test

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/backupdiff"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A site is a cluster of one node with the key k, and a directory for its backups.
type site struct {
	*nodetest.Cluster
	t      *testing.T
	client *client.Client
	dir    string
}

func inSite(t *testing.T, test func(*testing.T, *site)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) { test(t, newSite(t, t.TempDir())) })
}

func newSite(t *testing.T, dir string) *site {
	s := &site{Cluster: nodetest.StartWith(t, 1, nodetest.Options{Dir: t.TempDir()}), t: t, dir: dir}
	s.client = s.OperatorConfig(0).Client
	s.create("k")
	return s
}

func (s *site) must(_ any, err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *site) create(name string) {
	s.must(s.client.KeyCreate(s.t.Context(), api.KeyCreateRequest{Name: name, Type: "aes-256"}))
}

// backUp writes a backup to the directory, and returns its path.
func (s *site) backUp(name string) string {
	path := filepath.Join(s.dir, name)
	s.must(nil, s.client.ClusterBackup(s.t.Context(), func(r io.Reader) error {
		content, err := io.ReadAll(r)
		s.must(nil, err)
		return os.WriteFile(path, content, 0o600)
	}))
	return path
}

func (s *site) read(path string) []byte {
	content, err := os.ReadFile(path)
	s.must(nil, err)
	return content
}

// restore loses the log, and begins a new incarnation from the backup at base and any other evidence.
func (s *site) restore(base string, evidence ...string) {
	ctx, m, op := s.t.Context(), s.Members[0], operator.New(s.OperatorConfig(0))
	defer op.Close()
	m.Close()
	s.must(nil, os.RemoveAll(filepath.Join(m.Config.Dir, "raft")))
	s.must(nil, os.RemoveAll(filepath.Join(m.Config.Dir, "backups")))
	s.must(nil, node.Hold(m.Config))
	m.Start()
	plan, err := op.PlanRestore(ctx, operator.Restore{
		From: append(evidence, base), Base: base, AcceptLoss: true, ReviewLost: true,
	})
	s.must(nil, err)
	s.must(nil, op.ApprovePlan(ctx, plan))
	s.must(nil, op.FollowPlan(ctx, plan, operator.PlanOptions{Folder: s.t.TempDir()}))
	s.Leader()
}

func (s *site) summaryOf(path string) *fsm.BackupSummary {
	summary, err := fsm.VerifyBackup(bytes.NewReader(s.read(path)))
	s.must(nil, err)
	return summary
}

// find describes the versions in the directory that the backup at path is missing, and the unreadable files.
func (s *site) find(path string) (texts []string) {
	cluster, _ := s.summaryOf(path).State.Cluster()
	files, unreadable := backupdiff.List(s.dir)
	files = backupdiff.OfClusters(files, cluster.ID)
	findings, damaged := backupdiff.VersionsOfFile(s.t.Context(), path).FindMissing(s.t.Context(), files, cluster.Proven.KCV)
	for _, f := range findings {
		texts = append(texts, f.Text)
	}
	for _, err := range append(unreadable, damaged...) {
		texts = append(texts, err.Error())
	}
	return texts
}

func (s *site) wantUncontained(path string, want ...string) (views []*fsm.View) {
	s.t.Helper()
	files, _ := backupdiff.List(s.dir)
	states, _ := backupdiff.LoadUncontained(s.t.Context(), s.summaryOf(path), files)
	var got []string
	for _, state := range states {
		got, views = append(got, state.Path), append(views, state.View)
	}
	if !slices.Equal(got, want) {
		s.t.Errorf("%s does not contain %q, want %q", path, got, want)
	}
	return views
}

func TestTheNewestBackupOfOneLogIsMissingNothing(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		oldest := s.backUp("oldest.backup")
		s.must(s.client.KeyDisable(t.Context(), api.KeyRequest{Key: "k"}))
		s.backUp("disabled.backup")
		s.must(s.client.KeyEnable(t.Context(), api.KeyRequest{Key: "k"}))
		newest := s.backUp("enabled.backup")
		newSite(t, s.dir).backUp("unrelated.backup")
		s.must(nil, os.WriteFile(filepath.Join(s.dir, "notes.txt"), []byte("not a backup"), 0o600))

		if texts := s.find(newest); texts != nil {
			t.Errorf("want no difference, got %q", texts)
		}
		s.wantUncontained(newest)
		s.wantUncontained(oldest, newest)
	})
}

func TestWhatARestoreHasMissedIsFound(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		older := s.backUp("older.backup")
		s.create("payroll")
		s.must(s.client.KeyDisable(t.Context(), api.KeyRequest{Key: "payroll"}))
		last := s.backUp("last.backup")
		s.restore(older)
		restored := s.backUp("restored.backup")

		s.wantUncontained(restored, last)
		want := "1 key version is missing (payroll@1 [disabled]), according to " + last
		if texts := s.find(restored); !slices.Equal(texts, []string{want}) {
			t.Errorf("got %q, want %q", texts, want)
		}
	})
}

// The restore settles the diverged history, but cannot merge its key, whose name is in use.
func TestABackupWithoutAKeyDoesNotHideOneThatRestrictsIt(t *testing.T) {
	inRevertibleSite(t, func(t *testing.T, s *site, revert func()) {
		s.create("payroll")
		enabled := s.backUp("enabled")
		s.must(s.client.KeyDisable(t.Context(), api.KeyRequest{Key: "payroll"}))
		disabled := s.backUp("disabled")
		revert()
		s.create("payroll")
		reused := s.backUp("reused")
		s.restore(reused, disabled)
		restored := s.backUp("restored")

		base, err := backupdiff.Load(t.Context(), enabled)
		s.must(nil, err)
		later := s.wantUncontained(enabled, restored, disabled)
		merged, _, err := fsm.Merge(base.View, later, fsm.MergeOptions{ExcludeKeys: []string{"payroll"}})
		s.must(nil, err)
		key, _ := merged.Key("payroll")
		if version, _ := merged.Version(key.ID, 1); version.State != fsm.Disabled {
			t.Errorf("the key is %v", version.State)
		}
	})
}

func TestADamagedFileHidesNoOther(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		older := s.backUp("older.backup")
		s.create("payroll")
		intact := s.backUp("intact.backup")
		s.must(nil, os.WriteFile(intact, append(s.read(intact), "\r\n"...), 0o600))
		s.create("unverified")
		damaged := s.backUp("damaged.backup")
		content := s.read(damaged)
		content[len(content)-1]++
		s.must(nil, os.WriteFile(damaged, content, 0o600))
		s.must(nil, os.WriteFile(damaged+".enc", content[:3], 0o600))

		s.wantUncontained(older, intact)
		texts := strings.Join(s.find(older), "\n")
		for _, want := range []string{"(payroll@1), according to " + intact, damaged + ": ", damaged + ".enc: "} {
			if !strings.Contains(texts, want) {
				t.Errorf("want %q in:\n%s", want, texts)
			}
		}
	})
}

// The log's time stands still after a clock was ahead, so the name, number and creation time do not identify a version.
func TestAKeyIsNotMistakenForOneWithItsNameAndCreationTime(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		stopped := time.Now()
		backUpNewKey := func() (*site, string) {
			options := nodetest.Options{Now: func(int) time.Time { return stopped }}
			s := &site{Cluster: nodetest.StartWith(t, 1, options), t: t, dir: t.TempDir()}
			s.client = s.OperatorConfig(0).Client
			s.create("k")
			return s, s.backUp("k.backup")
		}
		s, own := backUpNewKey()
		_, other := backUpNewKey()

		s.must(nil, s.Leader().ProposeAs(t.Context(), s.Operators[0].Public().Fingerprint(), &fsm.KeyDelete{Name: "k", After: 1}))
		s.Eventually("k is destroyed", func() bool { return s.Leader().View().Count(fsm.TableTombstones) == 1 })

		for _, path := range []string{own, s.backUp("destroyed.backup")} {
			files := []backupdiff.File{{Path: other}}
			findings, _ := backupdiff.VersionsOfFile(t.Context(), path).FindMissing(t.Context(), files, dkek.KCV{})
			if texts := fmt.Sprint(findings); !strings.Contains(texts, "is missing (k@1)") {
				t.Errorf("%s: the other key is not reported as missing:\n%s", path, texts)
			}
		}
	})
}
