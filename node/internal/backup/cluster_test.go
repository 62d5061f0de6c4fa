package backup_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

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
func (l *fixture) schedule(m *nodetest.Member, keep int) {
	m.Close()
	m.Config.Backups = node.BackupSchedule{Dir: l.dir, Keep: keep}
	m.Start()
	time.Sleep(look)
}

// files returns the names that begin with a prefix.
func (l *fixture) files(prefix string) []string {
	paths, err := filepath.Glob(filepath.Join(l.dir, prefix+"*.backup"))
	clustertest.Must(l.t, err)
	for i := range paths {
		paths[i] = filepath.Base(paths[i])
	}
	return paths
}

func (l *fixture) newest(m *nodetest.Member) *fsm.View {
	l.t.Helper()
	names := l.files(m.Name)
	file, err := os.Open(filepath.Join(l.dir, names[len(names)-1]))
	clustertest.Must(l.t, err)
	defer file.Close()
	b, err := fsm.ReadBackup(file)
	clustertest.Must(l.t, err)
	return b.Machine.State()
}

func (l *fixture) setRule(key string) {
	l.t.Helper()
	clustertest.Ask(l.Cluster, l.Leader(), api.KeyRuleSet, api.KeyRuleRequest{Key: key, Approvals: 1}, new(api.Ceremony))
	for c := range l.Leader().View().Ceremonies() {
		if c.Outcome == fsm.OutcomeOpen {
			l.Approve(c.ID, 1)
			l.Done(c.ID)
		}
	}
	time.Sleep(2 * time.Second)
}

// warning returns what a member's status says about backups.
func (l *fixture) warning(m *nodetest.Member) string {
	_, text := clustertest.StatusOn(l.Cluster, m, api.TopicBackup)
	return text
}

// Each member with a schedule has a backup that has the DKEK, the rules and the command version.
func TestABackupFollowsWhatARestoreNeeds(t *testing.T) {
	withFixture(t, 2, nodetest.Options{Blank: true}, func(l *fixture) {
		for _, m := range l.Members {
			l.schedule(m, 0)
		}
		l.CreateDKEK()
		time.Sleep(2 * time.Second)
		for _, m := range l.Members {
			if _, ok := l.newest(m).Proven(); !ok {
				l.t.Errorf("the newest backup of %s has no DKEK", m.Name)
			}
		}
		l.setRule("root")
		for _, m := range l.Members {
			view := l.newest(m)
			if cluster, _ := view.Cluster(); view.Rule("root") == nil || cluster.Version != fsm.CommandVersion {
				l.t.Errorf("the newest backup of %s has command version %d and the rule %v", m.Name, cluster.Version, view.Rule("root"))
			}
		}
		before := l.files("")
		l.schedule(l.Members[0], 0)
		if after, warning := l.files(""), l.warning(l.Members[0]); !slices.Equal(before, after) || warning != "" {
			l.t.Errorf("after a restart: %v, and before: %v; %s", after, before, warning)
		}
	})
}

func TestStatusWarnsOfAnOutdatedBackup(t *testing.T) {
	withFixture(t, 2, nodetest.Options{Blank: true}, func(l *fixture) {
		maker, other := l.Members[0], l.Members[1]
		l.schedule(maker, 0)
		maker.Close()
		maker.Config.Backups = node.BackupSchedule{}
		maker.Start()
		l.CreateDKEK()
		l.setRule("root")
		if warning := l.warning(other); !strings.Contains(warning, "the DKEK was made") || !strings.Contains(warning, "a rule was changed") {
			l.t.Errorf("the warning is %q", warning)
		}
	})
}

func TestADamagedBackupIsFollowedByAnother(t *testing.T) {
	withFixture(t, 1, nodetest.Options{}, func(l *fixture) {
		m := l.Members[0]
		l.schedule(m, 0)
		names := l.files("")
		clustertest.Must(l.t, os.Truncate(filepath.Join(l.dir, names[len(names)-1]), 1000))
		l.schedule(m, 0)
		l.newest(m)
	})
}

func TestManyChangesDoNotPushOutOlderBackups(t *testing.T) {
	withFixture(t, 1, nodetest.Options{}, func(l *fixture) {
		l.schedule(l.Members[0], 2)
		first := l.files("")[0]
		for _, key := range []string{"a", "b", "c"} {
			l.setRule(key)
		}
		if kept := l.files(""); len(kept) != 2 || kept[0] != first || l.newest(l.Members[0]).Rule("c") == nil {
			l.t.Errorf("kept: %v; the first was %s", kept, first)
		}
	})
}

// Lowering the number frees room, even while no backup can be written.
func TestBackupsAreDeletedWhileNoneCanBeWritten(t *testing.T) {
	withFixture(t, 1, nodetest.Options{}, func(l *fixture) {
		m := l.Members[0]
		l.schedule(m, 0)
		l.setRule("a")
		clustertest.Must(l.t, os.Mkdir(filepath.Join(l.dir, "."+m.Name+"-"+m.Cluster().String()[:8]+"-new"), 0o700))
		l.setRule("b")
		l.schedule(m, 1)
		if kept, warning := l.files(""), l.warning(m); len(kept) != 1 || !strings.Contains(warning, "writes no scheduled backups") {
			l.t.Errorf("kept: %v; %s", kept, warning)
		}
	})
}

// A file belongs to the node that signed it, whatever that node's host was called then.
func TestARenamedNodeDeletesItsOwnBackupsOnly(t *testing.T) {
	withFixture(t, 2, nodetest.Options{}, func(l *fixture) {
		if l.Members[0].Embedder != nil {
			l.t.Skip("on a host's log a node cannot have another name")
		}
		m, other := l.Members[0], l.Members[1]
		l.schedule(m, 1)
		l.schedule(other, 1)
		own, others := l.files(m.Name)[0], l.files(other.Name)[0]
		content, err := os.ReadFile(filepath.Join(l.dir, own))
		clustertest.Must(l.t, err)
		rest := strings.TrimPrefix(own, m.Name)
		kept := "keep-former-host-" + m.Cluster().String()[:8] + time.Now().UTC().Format("-20060102T150405Z.backup")
		m.Close()
		for _, name := range []string{"former-host" + rest, kept, "keep-" + own} {
			clustertest.Must(l.t, os.WriteFile(filepath.Join(l.dir, name), content, 0o600))
		}
		clustertest.Must(l.t, os.Remove(filepath.Join(l.dir, own)))
		namesake := m.Name + "-" + other.Cluster().String()[:8] + "-19990101T000000Z.backup" // as of a removed member
		clustertest.Must(l.t, os.Link(filepath.Join(l.dir, others), filepath.Join(l.dir, namesake)))
		other.Config.Backups = node.BackupSchedule{}
		other.Restart()
		m.Config.Name = other.Name
		m.Start()
		time.Sleep(look)
		l.setRule("a")
		l.schedule(m, 1)
		want := []string{kept, "keep-" + own, namesake, slices.Max(l.files(m.Name)), others}
		if got := l.files(""); !slices.Equal(got, want) || got[3] == own {
			l.t.Errorf("the folder has %v, want %v", got, want)
		}
	})
}

func TestWhatOutdatesARecord(t *testing.T) {
	withFixture(t, 1, nodetest.Options{}, func(l *fixture) {
		time.Sleep(look) // for the command version
		view := l.Leader().View()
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
			r := backup.RecordOf(view, l.Leader().ID(), 0)
			c.change(r)
			if got := strings.Join(backup.Before(r, view), ", "); got != c.want {
				l.t.Errorf("%+v: %q, want %q", r, got, c.want)
			}
		}
		// Members of earlier versions refuse a field that they do not know.
		if r := backup.RecordOf(view, l.Leader().ID(), 0); backup.ForMembers(r, fsm.New().State()).Contents != nil || r.Contents == nil {
			l.t.Error("the contents are sent below their command version, or were dropped from the record")
		}
	})
}
