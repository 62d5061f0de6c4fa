package members_test

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
)

// createUnsavedKey creates a key that m has applied, but that is in none of its backups. It must follow
// [fixture.schedule], which returns almost a minute before the next check.
func (f *fixture) createUnsavedKey(m *nodetest.Member) {
	f.t.Helper()
	clustertest.MakeKey(f.t, m, "last")
	if f.newest(m).Count(fsm.TableKeys) != 0 {
		f.t.Fatal("the key is already in a backup")
	}
}

func (f *fixture) newestFile(m *nodetest.Member) *fsm.Backup {
	f.t.Helper()
	names := f.files(m.Name)
	return readBackupFile(f.t, filepath.Join(f.dir, names[len(names)-1]))
}

func TestASurvivorWritesOneLastBackup(t *testing.T) {
	testtier.Long(t)
	for name, hosted := range map[string]bool{"own log": false, "host's log": true} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, 3, nodetest.Options{Hosted: hosted}, func(f *fixture) {
				m := f.Members[0]
				f.schedule(m, 1)
				scheduled := f.files("")[0]
				f.createUnsavedKey(m)
				lostAt := time.Now()
				f.CrashAll(f.Members[1:]...)
				time.Sleep(2 * time.Minute)

				last, files := f.newestFile(m), f.files("")
				if last.Machine.State().Count(fsm.TableKeys) != 1 || len(files) != 2 || files[0] != scheduled {
					f.t.Fatalf("the files are %v, want %s and one with the key", files, scheduled)
				}
				date := time.UnixMilli(last.Time)
				if date.After(lostAt) || lostAt.Sub(date) > time.Second {
					f.t.Errorf("the backup is dated %v, but the last confirmation was at %v", date, lostAt)
				}
				status, _ := clustertest.StatusOn(f.Cluster, m, api.TopicBackup)
				if !status.Backup.At.Equal(date) || status.Backup.Index != last.Index {
					f.t.Errorf("the status shows %+v for a backup of %v", status.Backup, date)
				}

				time.Sleep(time.Hour)
				if now := f.files(""); !slices.Equal(now, files) {
					f.t.Errorf("an hour later the files are %v, and before %v", now, files)
				}
			})
		})
	}
}

func TestWhenASurvivorWritesNoBackup(t *testing.T) {
	testtier.Long(t)
	for name, test := range map[string]struct {
		hosted bool
		lose   func(f *fixture, m *nodetest.Member)
	}{
		"unchanged": {false, func(f *fixture, m *nodetest.Member) {
			f.propose(&fsm.MemberReport{Node: f.Leader().ID(), ReadsTo: fsm.CommandVersion})
			f.CrashAll(f.Members[1:]...)
		}},
		"not confirmed since its start": {false, func(f *fixture, m *nodetest.Member) {
			clustertest.NeedsOwnRaft(f.t)
			f.createUnsavedKey(m)
			clustertest.Must(f.t, clustertest.TakeSnapshot(m.Node))
			f.CrashAll(f.Members[1:]...)
			m.Restart()
			if m.View().Count(fsm.TableKeys) != 1 {
				f.t.Fatal("the node has not loaded the changed state")
			}
		}},
		"fenced": {false, func(f *fixture, m *nodetest.Member) {
			f.createUnsavedKey(m)
			f.CrashAll(f.Members[1:]...)
			clustertest.Must(f.t, clustertest.LocalOf(m.Node).Fence())
		}},
		"stand-in view": {true, func(f *fixture, m *nodetest.Member) {
			f.Network.Isolate(m.Host)
			time.Sleep(look)
			clustertest.MakeKey(f.t, f.Members[1], "elsewhere")
			membership, err := clustertest.LocalOf(m.Node).Membership()
			clustertest.Must(f.t, err)
			membership.State.SetStandInView(f.Members[1].View())
		}},
		"host rolled back": {true, func(f *fixture, m *nodetest.Member) {
			f.createUnsavedKey(m)
			var snapshot bytes.Buffer
			_, err := m.Embedder.Replica.Snapshot().WriteTo(&snapshot)
			clustertest.Must(f.t, err)
			clustertest.MakeKey(f.t, m, "rolled-back")
			f.CrashAll(f.Members[1:]...)
			clustertest.Must(f.t, m.Embedder.Replica.Restore(&snapshot))
			// Readers see the rolled-back state itself once the host's log has grown past the stand-in view.
			membership, err := clustertest.LocalOf(m.Node).Membership()
			clustertest.Must(f.t, err)
			membership.State.SetStandInView(nil)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, 3, nodetest.Options{Hosted: test.hosted}, func(f *fixture) {
				m := f.Members[0]
				f.schedule(m, 0)
				before := f.files("")
				test.lose(f, m)
				time.Sleep(3 * look)
				if after := f.files(""); !slices.Equal(before, after) {
					f.t.Errorf("the files are %v, and before the loss %v", after, before)
				}
			})
		})
	}
}

// The last confirmation can be in the same second as the previous backup.
func TestASurvivorDoesNotOverwriteItsPreviousBackup(t *testing.T) {
	testtier.Long(t)
	withFixture(t, 3, nodetest.Options{}, func(f *fixture) {
		m := f.Members[0]
		f.schedule(m, 0)
		f.createUnsavedKey(m)
		f.Eventually("a backup with the key", func() bool { return f.newest(m).Count(fsm.TableKeys) == 1 })
		before := f.files("")
		clustertest.MakeKey(f.t, m, "later")
		f.CrashAll(f.Members[1:]...)
		time.Sleep(2 * look)
		if after := f.files(""); len(after) != len(before)+1 || f.newest(m).Count(fsm.TableKeys) != 2 {
			f.t.Errorf("the files are %v, and before the loss %v", after, before)
		}
	})
}

type silentReporter struct{}

func (silentReporter) Infof(string, ...any)        {}
func (silentReporter) StartProgress(string) func() { return func() {} }

// A node that was cut off writes its backup long after the others have written a newer one.
func TestALaggingSurvivorsBackupIsNoDivergedCopy(t *testing.T) {
	testtier.Slowest(t)
	withFixture(t, 3, nodetest.Options{}, func(f *fixture) {
		lagging, other := f.Members[0], f.Members[1]
		f.schedule(lagging, 0)
		f.schedule(other, 0)
		f.createUnsavedKey(lagging)
		f.Network.Isolate(lagging.Host)
		// A directory in the place of its temporary file makes the lagging node's backups fail.
		obstacle := filepath.Join(f.dir, "."+lagging.Name+"-"+lagging.Cluster().String()[:8]+"-new")
		clustertest.Must(f.t, os.MkdirAll(filepath.Join(obstacle, "content"), 0o700))
		time.Sleep(look)
		clustertest.MakeKey(f.t, other, "newer")
		time.Sleep(20 * time.Minute)
		if warning := f.warning(lagging); !strings.Contains(warning, "backups are failing on "+lagging.Name) {
			f.t.Errorf("the warning is %q", warning)
		}
		clustertest.Must(f.t, os.RemoveAll(obstacle))
		time.Sleep(look)

		if keys := f.newest(lagging).Count(fsm.TableKeys); keys != 1 {
			f.t.Fatalf("the lagging node's backup has %d keys", keys)
		}
		path, err := backupfile.SelectNewest(f.t.Context(), silentReporter{}, f.dir, backupfile.Query{})
		clustertest.Must(f.t, err)
		if keys := readBackupFile(f.t, path).Machine.State().Count(fsm.TableKeys); keys != 2 {
			f.t.Errorf("the selected backup has %d keys", keys)
		}
	})
}

func TestASurvivorReportsWhetherItsLastBackupIsCurrent(t *testing.T) {
	testtier.Long(t)
	withFixture(t, 3, nodetest.Options{}, func(f *fixture) {
		m := f.Members[0]
		want := func(when string, current bool) {
			if got := f.status(m).Node.LastBackupCurrent; got != current {
				t.Errorf("%s, LastBackupCurrent is %v", when, got)
			}
		}
		breakDir := func() {
			clustertest.Must(f.t, os.RemoveAll(f.dir))
			clustertest.Must(f.t, os.WriteFile(f.dir, nil, 0o600))
		}
		f.schedule(m, 1)
		f.createUnsavedKey(m)
		breakDir()
		f.CrashAll(f.Members[1:]...)
		time.Sleep(2 * time.Minute)
		want("while the directory fails", false)

		clustertest.Must(f.t, os.Remove(f.dir))
		time.Sleep(2 * time.Minute)
		want("after its repair", true)
		breakDir()
		want("after the loss of the file", false)
	})
}
