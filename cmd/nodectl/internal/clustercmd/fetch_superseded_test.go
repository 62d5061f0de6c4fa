package clustercmd

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// restoreWithoutKey creates a key that one member misses, and restores the cluster from that member alone. It returns
// the name of the file in which f has stored the key.
func (s *site) restoreWithoutKey(f *fetcher, name string) (file string) {
	alice, survivor := s.OperatorConfig(0), s.Follower()
	survivor.Crash()
	_, err := s.Leader().CreateKey(s.t.Context(), node.KeySpec{Name: name, Type: hsm.ECDSAP256})
	s.must(err)
	s.poll(f)
	s.restore(alice, operator.Restore{Lost: s.loseAllExcept(survivor), AcceptLoss: true})
	s.must(alice.Cluster.Write(s.clusterPath))
	return f.dir.newest.file.Name
}

func TestTheOnlyFileWithAKeySurvivesARestore(t *testing.T) {
	inSiteWith(t, 3, nodetest.Options{}, func(t *testing.T, s *site) {
		f := s.newFetcher()
		var log strings.Builder
		f.dir.retention.Interval, f.dir.log = time.Second, slog.New(slog.NewTextHandler(&log, nil))
		s.poll(f)
		file := s.restoreWithoutKey(f, "payroll")
		for range 3 {
			s.poll(f)
		}
		if f.dir.newest.statement.Incarnation == 1 || !slices.Contains(s.files("*"), filepath.Join(s.dir, file)) {
			t.Errorf("want %s and a backup of the restored cluster, got %v", file, s.files("*"))
		}
		path := filepath.Join(s.dir, file)
		if strings.Count(log.String(), "payroll@1") != 1 || !strings.Contains(log.String(), "(payroll@1), according to "+path) {
			t.Errorf("want one report of the key with its file, got:\n%s", &log)
		}
		statusKnows := func() bool {
			status, err := s.OperatorConfig(0).Client.ClusterStatus(t.Context())
			s.must(err)
			return status.Offsite.Fetchers[0].HasMissingKeys
		}
		if !statusKnows() {
			t.Error("the status does not know of the key")
		}

		s.must(os.Remove(path))
		s.poll(f)
		s.poll(f)
		if strings.Count(log.String(), "no more key versions") != 1 {
			t.Errorf("want one report of the changed result, got:\n%s", &log)
		}
		if statusKnows() {
			t.Error("the status still reports the key")
		}
	})
}

// A member can invent signers, but not a backup of an incarnation that the cluster file shows to be superseded.
func TestInventedSignersDoNotFillTheDisk(t *testing.T) {
	trusted := client.ClusterFile{Cluster: api.Cluster{Incarnation: 2, Members: []api.Endpoint{{Fingerprint: "a"}}}}
	var verified []*storedBackup
	store := func(name, signer string, incarnation uint64) {
		b := &storedBackup{file: backuppolicy.File{Name: name, Time: time.Unix(int64(len(verified)), 0)}, signer: signer}
		b.statement.Incarnation = incarnation
		verified = append(verified, b)
	}
	store("lost member", "b", 1)
	store("honest", "a", 2)
	for i := range uint64(100) {
		store("false", fmt.Sprint("invented", i), 2+i%10)
	}
	d := &backupDirectory{retention: backuppolicy.Retention{Interval: time.Second, Keep: 1}}
	d.rebuildHistory(verified, trusted)
	var retained []string
	expired := d.retention.Expired(d.history)
	for _, f := range d.history {
		if !slices.Contains(expired, f) {
			retained = append(retained, f.Name)
		}
	}
	want := append([]string{"lost member", "honest"}, slices.Repeat([]string{"false"}, maxUnconfirmedRestores)...)
	if !slices.Equal(retained, want) {
		t.Errorf("retained %q, want %q", retained, want)
	}
}

// saveDisk returns a function that reverts the only member to its present disk.
func (s *site) saveDisk() (revert func()) {
	m, image := s.Members[0], s.t.TempDir()
	m.Close()
	s.must(os.CopyFS(image, os.DirFS(s.options.Dir)))
	m.Start()
	s.Leader()
	return func() {
		m.Close()
		s.must(os.RemoveAll(s.options.Dir))
		s.must(os.Rename(image, s.options.Dir))
		m.Start()
		s.Leader()
	}
}

func TestARollbackAfterACleanStopIsReportedAtOnce(t *testing.T) {
	nodeDir := t.TempDir()
	options := nodetest.Options{Dir: t.TempDir(), Configure: func(m *nodetest.Member) { m.Config.Backups.Dir = nodeDir }}
	inSiteWith(t, 1, options, func(t *testing.T, s *site) {
		virtualtime.Sleep(time.Minute)
		revert := s.saveDisk()
		_, err := s.Leader().CreateKey(t.Context(), node.KeySpec{Name: "late", Type: hsm.ECDSAP256})
		s.must(err)
		revert()
		virtualtime.Sleep(5 * time.Second)
		status, err := s.OperatorConfig(0).Client.ClusterStatus(t.Context())
		s.must(err)
		if !strings.Contains(strings.Join(status.Warnings, "\n"), "(late@1), according to "+nodeDir) {
			t.Errorf("the status does not report the key: %q", status.Warnings)
		}
	})
}

func TestTheOnlyFilesWithAKeySurviveARollback(t *testing.T) {
	nodeDir := t.TempDir()
	options := nodetest.Options{Dir: t.TempDir(), Configure: func(m *nodetest.Member) {
		m.Config.Backups = node.BackupSchedule{Dir: nodeDir, Every: time.Minute, Keep: 1}
	}}
	inSiteWith(t, 1, options, func(t *testing.T, s *site) {
		f := s.newFetcher()
		var log strings.Builder
		f.dir.retention.Interval, f.dir.log = time.Second, slog.New(slog.NewTextHandler(&log, nil))
		create := func(name string) {
			_, err := s.Leader().CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.ECDSAP256})
			s.must(err)
			virtualtime.Sleep(2 * time.Minute)
		}
		revert := s.saveDisk()
		create("payroll")
		s.poll(f)
		fetched := filepath.Join(s.dir, f.dir.newest.file.Name)
		written, _ := filepath.Glob(nodeDir + "/*.backup")

		revert()
		for i := range 4 {
			create(fmt.Sprint("later", i))
		}
		create("payroll") // the same name and number, but another key
		s.poll(f)
		s.poll(f)
		status, err := s.OperatorConfig(0).Client.ClusterStatus(t.Context())
		s.must(err)
		for _, path := range []string{fetched, written[len(written)-1]} {
			if files, _ := filepath.Glob(filepath.Dir(path) + "/*.backup"); len(files) != 2 || files[0] != path {
				t.Errorf("want %s and the newest backup, got %v", path, files)
			}
			if !strings.Contains(strings.Join(status.Warnings, "\n"), "(payroll@1), according to "+path) {
				t.Errorf("the status does not report the key in %s: %q", path, status.Warnings)
			}
		}
		if !strings.Contains(log.String(), "(payroll@1), according to "+fetched) {
			t.Errorf("the fetcher does not log the file:\n%s", &log)
		}
	})
}
