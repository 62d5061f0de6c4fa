package members_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// onDisk is a stopped cluster on disk, with a backup that lacks its last key.
type onDisk struct {
	*nodetest.Cluster
	file []byte
	m    *nodetest.Member
	dir  string // of m
}

func startOnDisk(t *testing.T) *onDisk {
	t.Helper()
	c := nodetest.StartWith(t, 3, nodetest.Options{Dir: t.TempDir()})
	clustertest.MakeKeys(t, c.Leader(), "k", 1)
	clustertest.AwaitCopies(t, c, c.Members[0], 3, "k-0")
	d := &onDisk{Cluster: c, m: c.Members[0], dir: c.Members[0].Config.Dir}
	d.file = clustertest.Backup(t, c)
	b := clustertest.ReadBackup(t, d.file)
	clustertest.MakeKeys(t, c.Leader(), "after", 1)
	c.Eventually("the marks are written", func() bool { return clustertest.AppliedIndexOnDisk(t, d.dir) > b.Index })
	c.CrashAll()
	return d
}

func (d *onDisk) path(name string) string { return filepath.Join(d.dir, name) }

// Without a log, the file "mark" still shows that entries are lost.
func TestRestoreWithoutTheDirectoryOfTheLog(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		d := startOnDisk(t)
		for _, m := range d.Members {
			clustertest.Must(t, os.RemoveAll(filepath.Join(m.Config.Dir, "raft")))
		}
		foreign := d.path("audit/000000000000")
		clustertest.Must(t, errors.Join(os.MkdirAll(d.path("audit"), 0o700), os.WriteFile(foreign, []byte("{}\n"), 0o600)))
		_, err := clustertest.PlanRestore(t, d.Cluster, d.Members, d.file, operator.Restore{})
		if !strings.Contains(fmt.Sprint(err), "after the newest evidence") {
			t.Errorf("by the mark alone: %v", err)
		}

		clustertest.RestoreAll(t, d.Cluster, d.Members, d.file, operator.Restore{AcceptLoss: true})
		clustertest.CheckSignAt(t, d.m, "k-0")
		archived := d.path(fmt.Sprintf("audit-before-%d/000000000000", d.m.View().Incarnation()))
		if content, err := os.ReadFile(archived); err != nil || !bytes.HasPrefix(content, []byte("{}\n")) {
			t.Errorf("the discarded audit records were not moved away: %v", err)
		}
	})
}

// A log that cannot be read does not prevent a restore: here it is truncated, or has a damaged page.
func TestRestoreOverALogThatDoesNotRead(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		d := startOnDisk(t)
		for i, m := range d.Members {
			path := filepath.Join(m.Config.Dir, "raft", "log.db")
			content, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			switch i {
			case 0:
				content = content[:len(content)/3]
			default:
				clear(content[:8192])
			}
			if err := os.WriteFile(path, content, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		clustertest.RestoreAll(t, d.Cluster, d.Members, d.file, operator.Restore{AcceptLoss: true})
		clustertest.CheckSignAt(t, d.Leader(), "k-0")
		if _, err := os.Stat(d.path(fmt.Sprintf("raft-before-%d/log.db", d.m.View().Incarnation()))); err != nil {
			t.Errorf("the former log: %v", err)
		}
		runs(t, d.Members...)
	})
}

// Whole machines are lost, including their devices. Copies of the small files of their
// data folders and the seal secrets are enough: every device is filled again.
func TestRestoreOnNewMachines(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		d := startOnDisk(t)
		for _, m := range d.Members {
			copied := t.TempDir()
			if err := os.CopyFS(copied, os.DirFS(m.Config.Dir)); err != nil {
				t.Fatal(err)
			}
			if err := errors.Join(os.RemoveAll(filepath.Join(copied, "raft")), os.RemoveAll(m.Config.Dir),
				os.CopyFS(m.Config.Dir, os.DirFS(copied))); err != nil {
				t.Fatal(err)
			}
			m.NewDevice()
		}
		clustertest.Must(t, must(clustertest.PlanRestore(t, d.Cluster, d.Members, d.file, operator.Restore{AcceptLoss: true})).Finish())
		for _, m := range d.Members {
			d.Eventually("k-0 is here", func() bool {
				key, ok := m.View().Key("k-0")
				return ok && slices.Contains(m.View().Coverage(key.ID, 1), m.ID())
			})
			clustertest.CheckSignAt(t, m, "k-0")
		}
		runs(t, d.Members...)
	})
}
