package members_test

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
)

// schedule restarts a member with a schedule for backups.
func schedule(m *nodetest.Member, s node.BackupSchedule) {
	m.Close()
	m.Config.Backups = s
	m.Start()
}

// backupsIn returns the scheduled backups of a member, in the order of their names.
func backupsIn(t *testing.T, m *nodetest.Member) []string {
	t.Helper()
	names, err := filepath.Glob(filepath.Join(m.Config.Backups.Dir, m.Name+"-*Z.backup"))
	if err != nil {
		t.Fatal(err)
	}
	return names
}

func readBackupFile(t *testing.T, path string) *fsm.Backup {
	t.Helper()
	file, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	b, err := fsm.ReadBackup(file)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// aboutBackups returns what a member's status says of the newest backup, and its warnings about backups.
func aboutBackups(t *testing.T, b *clustertest.Browser, m *nodetest.Member) (*api.Backup, string) {
	t.Helper()
	var s api.Status
	if err := json.Unmarshal(b.Get(m, "/v1/status").Body, &s); err != nil {
		t.Fatal(err)
	}
	var warnings []string
	for i, topic := range s.Topics {
		if topic == api.TopicBackup {
			warnings = append(warnings, s.Warnings[i])
		}
	}
	return s.Backup, strings.Join(warnings, "\n")
}

// A node writes backups on time, keeps the newest ones, and leaves other files alone. If its clock
// is put back, the backups go on.
func TestBackupsFollowTheirSchedule(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var behind atomic.Int64
		dir := t.TempDir() // before the cluster, so that it is removed after the node has stopped
		c := nodetest.StartWith(t, 1, nodetest.Options{Now: func(int) time.Time { return time.Now().Add(-time.Duration(behind.Load())) }})
		m := c.Members[0]
		others := []string{"by-hand.backup", "other-00000000-19990101T000000Z.backup",
			m.Name + "-" + m.Cluster().String()[:8] + "-19990101T000000Z.backup.kept"}
		for _, name := range others {
			if err := os.WriteFile(filepath.Join(dir, name), nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		schedule(m, node.BackupSchedule{Dir: dir, Every: 10 * time.Second, Keep: 2})
		c.Eventually("a first backup", func() bool { return len(backupsIn(t, m)) == 1 })
		first := backupsIn(t, m)[0]
		clustertest.MakeKeys(t, m, "k", 2)
		virtualtime.Sleep(35 * time.Second)
		kept := backupsIn(t, m)
		if len(kept) != 2 || slices.Contains(kept, first) {
			t.Fatalf("kept: %v; the first was %s", kept, first)
		}
		older, newer := readBackupFile(t, kept[0]), readBackupFile(t, kept[1])
		if keys := newer.Machine.State().Count(fsm.TableKeys); keys != 2 || newer.Time-older.Time != 10_000 {
			t.Errorf("%d keys, %d ms after the backup before", keys, newer.Time-older.Time)
		}

		behind.Store(int64(24 * time.Hour))
		virtualtime.Sleep(25 * time.Second)
		if now := backupsIn(t, m); len(now) != 2 || now[1] >= kept[0] {
			t.Errorf("after the clock was put back: %v, and before: %v", now, kept)
		}
		if entries, _ := os.ReadDir(dir); len(entries) != 2+len(others) {
			t.Errorf("the folder has %v", entries)
		}
	})
}

// Every member knows the newest backup, also after a restart. Status warns while that backup lacks
// a member, and while a schedule fails.
func TestStatusWarnsOfBackups(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		inTheWay := filepath.Join(t.TempDir(), "backups")
		c := nodetest.Start(t, 3)
		b, maker, asked := clustertest.NewBrowser(t, c, c.Operators[0].Key), c.Members[1], c.Members[2]
		age := func(m *nodetest.Member, want string) {
			t.Helper()
			_, rest, _ := strings.Cut(string(b.Get(m, "/metrics").Body), "\nkeycustodian_backup_age_seconds ")
			if !strings.HasPrefix(rest, want+"\n") && !strings.HasPrefix(rest, want+".") {
				t.Errorf("the age at %s is %.10q, want %s", m.Name, rest, want)
			}
		}
		age(asked, "-1")
		virtualtime.Sleep(time.Until(time.Now().Truncate(time.Second).Add(time.Second)))
		b.Get(maker, "/v1/cluster/backup")
		virtualtime.Sleep(61 * time.Second)
		age(asked, "61")
		maker.Crash()
		applied := asked.View().Index()
		asked.Restart()
		c.Eventually("it has replayed its log", func() bool { return asked.View().Index() >= applied })
		newest, warning := aboutBackups(t, b, asked)
		if newest == nil || newest.By != maker.Name || !strings.HasPrefix(warning, "the newest backup may not exist") {
			t.Fatalf("%+v: %s", newest, warning)
		}
		maker.Start()

		joined := c.Add()
		if _, warning := aboutBackups(t, b, joined); !strings.Contains(warning, "create a backup now") || !strings.HasSuffix(warning, ": "+joined.Name) {
			t.Errorf("after a join: %q", warning)
		}

		if err := os.WriteFile(inTheWay, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		schedule(maker, node.BackupSchedule{Dir: inTheWay})
		c.Eventually("another member warns of the failure", func() bool {
			_, warning := aboutBackups(t, b, asked)
			return strings.Contains(warning, "backups are failing on "+maker.Name) && strings.Contains(warning, inTheWay)
		})
		if err := os.Remove(inTheWay); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(61 * time.Second)
		if _, warning := aboutBackups(t, b, asked); warning != "" || len(backupsIn(t, maker)) != 1 {
			t.Fatalf("%q; backups: %v", warning, backupsIn(t, maker))
		}

		virtualtime.Sleep(time.Second)
		c.Add()
		c.Eventually("a join is followed by a backup", func() bool { return len(backupsIn(t, maker)) == 2 })
		if members := readBackupFile(t, backupsIn(t, maker)[1]).Machine.State().Count(fsm.TableMembers); members != 5 {
			t.Errorf("it has %d members", members)
		}
	})
}

func TestBackupsContinueAfterAWrongClock(t *testing.T) {
	const year = 365 * 24 * time.Hour
	for name, clockError := range map[string]time.Duration{"ahead": 10 * year, "in 1970": -29 * year} {
		t.Run(name, func(t *testing.T) {
			var offset atomic.Int64
			now := func(int) time.Time { return time.Now().Add(time.Duration(offset.Load())) }
			withFixture(t, 1, nodetest.Options{Now: now}, func(f *fixture) {
				m := f.Members[0]
				f.schedule(m, 5)
				first := f.files("")[0]
				offset.Store(int64(clockError))
				clustertest.MakeKey(f.t, m, "meanwhile")
				time.Sleep(2 * look)
				offset.Store(0)
				time.Sleep(2 * look)
				clustertest.MakeKey(f.t, m, "afterwards")
				time.Sleep(2 * look)

				path, err := backupfile.SelectNewest(f.t.Context(), silentReporter{}, f.dir, backupfile.Query{})
				clustertest.Must(f.t, err)
				if keys := readBackupFile(f.t, path).Machine.State().Count(fsm.TableKeys); keys != 2 || !slices.Contains(f.files(""), first) {
					f.t.Errorf("%s has %d keys, and the files are %v; the first was %s", path, keys, f.files(""), first)
				}
				if age := time.Since(f.status(m).Backup.At); age < 0 || age > 2*look || f.warning(m) != "" {
					f.t.Errorf("the newest backup is %v old; warnings: %s", age, f.warning(m))
				}
			})
		})
	}
}
