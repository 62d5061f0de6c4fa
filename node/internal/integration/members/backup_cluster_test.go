package members_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/backup"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// look is longer than a node takes to notice that a backup is due.
const look = 61 * time.Second

// fixture is a cluster and a folder for its backups.
type fixture struct {
	*nodetest.Cluster
	t   *testing.T
	dir string
}

func withFixture(t *testing.T, members int, options nodetest.Options, test func(*fixture)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir() // before the cluster, so that it is removed after the nodes have stopped
		test(&fixture{nodetest.StartWith(t, members, options), t, dir})
	})
}

// schedule restarts a member with daily backups.
func (f *fixture) schedule(m *nodetest.Member, keep int) {
	m.Close()
	m.Config.Backups = node.BackupSchedule{Dir: f.dir, Keep: keep}
	m.Start()
	time.Sleep(look)
}

// files returns the names that begin with a prefix.
func (f *fixture) files(prefix string) []string {
	paths, err := filepath.Glob(filepath.Join(f.dir, prefix+"*.backup"))
	clustertest.Must(f.t, err)
	for i := range paths {
		paths[i] = filepath.Base(paths[i])
	}
	return paths
}

func (f *fixture) newest(m *nodetest.Member) *fsm.View {
	f.t.Helper()
	names := f.files(m.Name)
	file, err := os.Open(filepath.Join(f.dir, names[len(names)-1]))
	clustertest.Must(f.t, err)
	defer file.Close()
	b, err := fsm.ReadBackup(file)
	clustertest.Must(f.t, err)
	return b.Machine.State()
}

func (f *fixture) setRule(key string) {
	f.t.Helper()
	clustertest.Call(f.Cluster, f.Leader(), api.KeyRuleSet, api.KeyRuleRequest{Key: key, Approvals: 1}, new(api.Ceremony))
	for c := range f.Leader().View().Ceremonies() {
		if c.Outcome == fsm.OutcomeOpen {
			f.Approve(c.ID, 1)
			f.Done(c.ID)
		}
	}
	time.Sleep(2 * time.Second)
}

// warning returns what a member's status says about backups.
func (f *fixture) warning(m *nodetest.Member) string {
	_, text := clustertest.StatusOn(f.Cluster, m, api.TopicBackup)
	return text
}

// Each member with a schedule has a backup that has the DKEK, the rules and the command version.
func TestABackupFollowsWhatARestoreNeeds(t *testing.T) {
	withFixture(t, 2, nodetest.Options{Blank: true}, func(f *fixture) {
		for _, m := range f.Members {
			f.schedule(m, 0)
		}
		f.CreateDKEK()
		time.Sleep(2 * time.Second)
		for _, m := range f.Members {
			if _, ok := f.newest(m).ProvenSharing(); !ok {
				f.t.Errorf("the newest backup of %s has no DKEK", m.Name)
			}
		}
		f.setRule("root")
		for _, m := range f.Members {
			view := f.newest(m)
			if cluster, _ := view.Cluster(); view.Rule("root") == nil || cluster.Version != fsm.CommandVersion {
				f.t.Errorf("the newest backup of %s has command version %d and the rule %v", m.Name, cluster.Version, view.Rule("root"))
			}
		}
		before := f.files("")
		f.schedule(f.Members[0], 0)
		if after, warning := f.files(""), f.warning(f.Members[0]); !slices.Equal(before, after) || warning != "" {
			f.t.Errorf("after a restart: %v, and before: %v; %s", after, before, warning)
		}
	})
}

func TestStatusWarnsOfAnOutdatedBackup(t *testing.T) {
	withFixture(t, 2, nodetest.Options{Blank: true}, func(f *fixture) {
		maker, other := f.Members[0], f.Members[1]
		f.schedule(maker, 0)
		maker.Close()
		maker.Config.Backups = node.BackupSchedule{}
		maker.Start()
		f.CreateDKEK()
		f.setRule("root")
		if warning := f.warning(other); !strings.Contains(warning, "the DKEK was made") || !strings.Contains(warning, "a rule was changed") {
			f.t.Errorf("the warning is %q", warning)
		}
	})
}

func TestADamagedBackupIsFollowedByAnother(t *testing.T) {
	withFixture(t, 1, nodetest.Options{}, func(f *fixture) {
		m := f.Members[0]
		f.schedule(m, 0)
		names := f.files("")
		clustertest.Must(f.t, os.Truncate(filepath.Join(f.dir, names[len(names)-1]), 1000))
		f.schedule(m, 0)
		f.newest(m)
	})
}

func TestManyChangesDoNotPushOutOlderBackups(t *testing.T) {
	withFixture(t, 1, nodetest.Options{}, func(f *fixture) {
		f.schedule(f.Members[0], 2)
		first := f.files("")[0]
		for _, key := range []string{"a", "b", "c"} {
			f.setRule(key)
		}
		if kept := f.files(""); len(kept) != 2 || kept[0] != first || f.newest(f.Members[0]).Rule("c") == nil {
			f.t.Errorf("kept: %v; the first was %s", kept, first)
		}
	})
}

// Lowering the number frees room, even while no backup can be written.
func TestBackupsAreDeletedWhileNoneCanBeWritten(t *testing.T) {
	withFixture(t, 1, nodetest.Options{}, func(f *fixture) {
		m := f.Members[0]
		f.schedule(m, 0)
		f.setRule("a")
		f.setRule("c") // the scheduled backup and this newest one will remain
		clustertest.Must(f.t, os.Mkdir(filepath.Join(f.dir, "."+m.Name+"-"+m.Cluster().String()[:8]+"-new"), 0o700))
		f.setRule("b")
		f.schedule(m, 1)
		if kept, warning := f.files(""), f.warning(m); len(kept) != 2 || !strings.Contains(warning, "scheduled backups are failing") {
			f.t.Errorf("kept: %v; %s", kept, warning)
		}
	})
}

// A file belongs to the node that signed it, and only while it has its original name.
func TestANodeDeletesItsOwnBackupsOnly(t *testing.T) {
	testtier.Long(t)
	withFixture(t, 2, nodetest.Options{}, func(f *fixture) {
		if f.Members[0].Embedder != nil {
			f.t.Skip("on a host's log a node cannot have another name")
		}
		m, other := f.Members[0], f.Members[1]
		f.schedule(m, 1)
		f.schedule(other, 1)
		cluster := m.Cluster().String()[:8]
		m.Close()
		other.Close()
		for _, name := range slices.Concat(f.files(m.Name)[1:], f.files(other.Name)[1:]) { // caused by the new settings
			clustertest.Must(f.t, os.Remove(filepath.Join(f.dir, name)))
		}
		own, others := f.files(m.Name)[0], f.files(other.Name)[0]
		content, err := os.ReadFile(filepath.Join(f.dir, own))
		clustertest.Must(f.t, err)
		clustertest.Must(f.t, os.WriteFile(filepath.Join(f.dir, "keep-"+own), content, 0o600))
		namesake := m.Name + "-" + cluster + "-19990101T000000Z.backup" // as of a removed member
		clustertest.Must(f.t, os.Link(filepath.Join(f.dir, others), filepath.Join(f.dir, namesake)))
		other.Config.Backups = node.BackupSchedule{}
		other.Start()
		m.Config.Name = other.Name
		m.Config.Backups.Every = time.Minute // so that the next scheduled backup replaces the first
		m.Start()
		time.Sleep(2 * look)
		want := []string{"keep-" + own, namesake, slices.Max(f.files(m.Name)), others}
		if got := f.files(""); !slices.Equal(got, want) || got[2] == own {
			f.t.Errorf("the folder has %v, want %v", got, want)
		}
	})
}

func TestWhatOutdatesARecord(t *testing.T) {
	withFixture(t, 1, nodetest.Options{}, func(f *fixture) {
		time.Sleep(look) // for the command version
		view := f.Leader().View()
		for _, c := range []struct {
			change func(*backup.Record)
			want   string
		}{
			{func(*backup.Record) {}, ""},
			{func(r *backup.Record) { r.Contents.Version-- }, "the command version was raised"},
			{func(r *backup.Record) { r.Contents = nil }, "the command version was raised"}, // of an earlier build
			{func(r *backup.Record) { r.Incarnation-- }, "the cluster was recovered or restored"},
			{func(r *backup.Record) { r.Contents.Rules++ }, ""}, // the state is behind after a start
		} {
			r := backup.RecordForTest(view, f.Leader().ID())
			c.change(r)
			if got := strings.Join(backup.UrgentChangesForTest(r, view), ", "); got != c.want {
				f.t.Errorf("%+v: %q, want %q", r, got, c.want)
			}
		}
	})
}
