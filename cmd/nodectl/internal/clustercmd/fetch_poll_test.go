package clustercmd

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/machine"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// site is a cluster and the machine that fetches its backups.
type site struct {
	*nodetest.Cluster
	t                *testing.T
	options          nodetest.Options
	key              *nodetest.Operator
	dir, clusterPath string
}

func inSite(t *testing.T, nodes int, test func(*testing.T, *site)) {
	inSiteWith(t, nodes, nodetest.Options{Blank: true}, test)
}

func inSiteWith(t *testing.T, nodes int, options nodetest.Options, test func(*testing.T, *site)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &site{t: t, options: options, key: nodetest.NewOperator("offsite"), dir: t.TempDir()}
		s.clusterPath = filepath.Join(t.TempDir(), "cluster.json")
		s.startCluster(nodes)
		test(t, s)
	})
}

func (s *site) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

// startCluster starts a cluster that admits the fetcher, and installs its cluster file.
func (s *site) startCluster(nodes int) {
	s.Cluster = nodetest.StartWith(s.t, nodes, s.options)
	config := s.OperatorConfig(0)
	add := api.ClientAddRequest{Name: "offsite", Public: s.key.Public().Public, Role: api.Fetcher}
	if _, err := config.Client.ClientAdd(s.t.Context(), add); !errors.Is(err, &api.Error{Code: api.CodeUnapproved}) {
		s.t.Fatalf("adding a fetcher without approval: %v", err)
	}
	for ceremony := range s.Leader().View().OpenCeremonies() {
		s.Approve(ceremony.ID, 1)
	}
	_, err := config.Client.ClientAdd(s.t.Context(), add)
	s.must(err)
	s.must(config.Cluster.Write(s.clusterPath))
}

func (s *site) newFetcher() *fetcher {
	log := slog.New(slog.NewTextHandler(s.t.Output(), nil))
	f := &fetcher{
		dir:         &backupDirectory{path: s.dir, log: log, retention: backuppolicy.Retention{Interval: time.Hour, Keep: 1}},
		clusterPath: s.clusterPath, key: s.key.Key, dial: s.Network.Host("127.0.3.1").Dial,
	}
	s.must(f.reloadClusterFile())
	s.must(f.dir.prepare(f.clusterPath))
	s.t.Cleanup(f.close)
	return f
}

func (s *site) startFetcher() (stop func()) {
	ctx, cancel := context.WithCancel(s.t.Context())
	f, done := s.newFetcher(), make(chan struct{})
	go func() {
		defer close(done)
		if err := f.run(ctx); err != nil {
			s.t.Error(err)
		}
	}()
	stop = func() { cancel(); <-done }
	s.t.Cleanup(stop)
	return stop
}

func (s *site) poll(f *fetcher) {
	s.t.Helper()
	virtualtime.Sleep(15 * time.Second) // the nodes' rate limit
	_, err := f.poll(s.t.Context())
	s.must(err)
}

func (s *site) files(pattern string) []string {
	paths, err := filepath.Glob(filepath.Join(s.dir, pattern))
	s.must(err)
	return paths
}

// checkChangeArrives adds a client, and checks that a stored backup has it within two minutes.
func (s *site) checkChangeArrives(when string) {
	s.t.Helper()
	s.Client()
	want := s.Leader().View().Index()
	for range 120 {
		virtualtime.Sleep(time.Second)
		for _, path := range s.files("*.backup") {
			content, err := os.ReadFile(path)
			s.must(err)
			b, err := fsm.VerifyBackup(bytes.NewReader(content))
			s.must(err)
			if b.Index >= want {
				return
			}
		}
	}
	s.t.Fatalf("%s: the change has not arrived after two minutes", when)
}

func (s *site) backup() (content []byte) {
	s.must(s.OperatorConfig(0).Client.ClusterBackup(s.t.Context(), func(r io.Reader) (err error) {
		content, err = io.ReadAll(r)
		return err
	}))
	return content
}

func (s *site) addOperator() {
	bob := nodetest.NewOperator("bob").Public()
	request := api.GovernRequest{Add: []api.OperatorKey{{Name: bob.Name, Public: bob.Public}}}
	_, err := operator.New(s.OperatorConfig(0)).Govern(s.t.Context(), request)
	s.must(err)
	s.Eventually("bob is an operator", func() bool {
		_, pinned := s.Leader().Pins()
		return len(pinned.Operators) == 2
	})
}

func TestFetchSurvivesOutagesAndChanges(t *testing.T) {
	inSite(t, 3, func(t *testing.T, s *site) {
		stop := s.startFetcher()
		s.checkChangeArrives("at first")
		leader := s.Leader()
		leader.Crash()
		s.checkChangeArrives("after a failover")
		follower := s.Follower()
		follower.Crash()
		virtualtime.Sleep(time.Minute)
		leader.Start()
		follower.Start()
		s.checkChangeArrives("after a lost quorum")
		s.addOperator()
		for _, m := range s.Members {
			_, err := m.Client().ClusterRotate(t.Context(), api.RotateNodeKeyRequest{})
			s.must(err)
		}
		s.checkChangeArrives("with new operators and node keys")
		for _, old := range slices.Clone(s.Members) {
			s.Add()
			s.must(old.Leave(t.Context(), "replaced"))
			old.Close()
			s.checkChangeArrives("after the replacement of " + old.Name)
		}
		stop()
		s.startFetcher()
		s.checkChangeArrives("after a restart")

		copied, err := client.ReadClusterFile(s.files("*-cluster.json")[0])
		s.must(err)
		current := s.OperatorConfig(0).Cluster
		if copied.Operators.Digest != current.Operators.Digest || copied.Cluster.Version() != current.Cluster.Version() {
			t.Errorf("the directory has the cluster file %+v, want %+v", copied, current)
		}
		if files := s.files("*.backup"); len(files) < 2 || len(files) > 1+len(current.Cluster.Members) {
			t.Errorf("want the scheduled backup and at most one of each member, got %v", files)
		}
	})
}

func TestAnIdleClusterIsFetchedOnce(t *testing.T) {
	inSite(t, 3, func(t *testing.T, s *site) {
		virtualtime.Sleep(time.Minute)
		for range 2 {
			stop := s.startFetcher()
			virtualtime.Sleep(time.Minute)
			stop()
		}
		if files := s.files("*.backup"); len(files) != 1 {
			t.Errorf("got %v", files)
		}
	})
}

func TestRejectedDownloadsDisplaceNothing(t *testing.T) {
	inSite(t, 1, func(t *testing.T, s *site) {
		f, stale := s.newFetcher(), s.backup()
		s.Client()
		s.poll(f)
		good, before := s.backup(), s.files("*")
		reject := func(content []byte, trusted client.ClusterFile, want string) {
			t.Helper()
			virtualtime.Sleep(time.Second)
			_, err := f.dir.verifyAndStore(t.Context(), bytes.NewReader(content), trusted)
			if after := s.files("*"); !strings.Contains(fmt.Sprint(err), want) || !slices.Equal(before, after) {
				t.Errorf("want %q, got %v and the files %v", want, err, after)
			}
		}
		reject(good[:len(good)-1], f.trustedClusterFile(), "damaged")
		reject(stale, f.trustedClusterFile(), "older state than "+f.dir.newest.file.Name)
		foreign := &site{t: t, Cluster: nodetest.Start(t, 1)}
		reject(foreign.backup(), f.trustedClusterFile(), "backup belongs to cluster")
		otherKey, recovered := f.trustedClusterFile(), f.trustedClusterFile()
		otherKey.Cluster.Members[0].Fingerprint = foreign.Leader().Fingerprint().String()
		reject(good, otherKey, "not signed by a member")
		recovered.Cluster.Incarnation++
		reject(good, recovered, "predates a change of operators, recovery or restore")
		s.addOperator()
		reject(good, *s.OperatorConfig(0).Cluster, "predates a change of operators, recovery or restore")
		f.dir.newest.operators.Approvals++
		reject(good, f.trustedClusterFile(), "operator history does not include")

		s.must(os.Remove(s.files("*.backup")[0]))
		s.must(f.dir.scanAndPrune(t.Context(), f.trustedClusterFile()))
		_, err := f.dir.verifyAndStore(t.Context(), bytes.NewReader(stale), f.trustedClusterFile())
		s.must(err)
	})
}

func TestARollbackIsNotReportedAsAnOutage(t *testing.T) {
	inSite(t, 1, func(t *testing.T, s *site) {
		f := s.newFetcher()
		s.poll(f)
		for _, stored := range f.dir.newestBySigner {
			stored.statement.Index += 100
		}
		virtualtime.Sleep(time.Second)
		_, err := f.download(t.Context())
		if !strings.HasPrefix(fmt.Sprint(err), "the backup has an older state than") {
			t.Errorf("got %v", err)
		}
	})
}

func TestADamagedFileIsFetchedAgain(t *testing.T) {
	inSite(t, 1, func(t *testing.T, s *site) {
		f := s.newFetcher()
		s.poll(f)
		damaged := s.files("*.backup")[0]
		s.must(os.Truncate(damaged, 1000))
		s.must(os.WriteFile(filepath.Join(s.dir, "."+filepath.Base(damaged)+".X.new"), nil, 0o600))
		s.poll(f)
		if files := s.files("*.backup"); len(files) != 2 || files[0] != damaged || len(s.files(".*.new")) != 0 {
			t.Errorf("want the damaged file, a new one and no unfinished one, got %v", s.files("*"))
		}
	})
}

func TestFetchSettlesAfterTheClockIsSetBack(t *testing.T) {
	inSite(t, 1, func(t *testing.T, s *site) {
		f := s.newFetcher()
		s.poll(f)
		future := backupNamePrefix(f.trustedClusterFile()) + time.Now().AddDate(1, 0, 0).Format(backupNameLayout)
		s.must(os.Rename(s.files("*.backup")[0], filepath.Join(s.dir, future)))
		s.poll(f)
		if delay, err := f.poll(t.Context()); delay != 0 || err != nil {
			t.Errorf("the same state was downloaded again: %v, %v", delay, err)
		}
	})
}

func TestAFetcherOnAMembersMachineDoesNotCount(t *testing.T) {
	options := nodetest.Options{Configure: func(m *nodetest.Member) { m.Config.MachineID = machine.ID() }}
	inSiteWith(t, 1, options, func(t *testing.T, s *site) {
		f := s.newFetcher()
		virtualtime.Sleep(time.Minute)
		s.poll(f)
		if delay, err := f.poll(t.Context()); delay != 0 || err != nil {
			t.Errorf("the same state was downloaded again: %v, %v", delay, err)
		}
		status, err := s.OperatorConfig(0).Client.ClusterStatus(t.Context())
		s.must(err)
		if loss := status.Offsite; !loss.At.IsZero() || loss.StoredBy == "" || loss.Fetchers[0].Current {
			t.Errorf("the status has %+v", loss)
		}
	})
}

func TestFetchKeepsTheFilesOfAFormerCluster(t *testing.T) {
	inSite(t, 1, func(t *testing.T, s *site) {
		f := s.newFetcher()
		s.poll(f)
		pattern, before := backupNamePrefix(f.trustedClusterFile())+"*", s.files("[^.]*")
		s.CrashAll()
		s.startCluster(1)
		f.dial, f.dir.retention.Interval = s.Network.Host("127.0.3.1").Dial, time.Second
		for range 3 {
			s.poll(f)
		}
		if !slices.Equal(s.files(pattern), before) || len(s.files("*.backup")) != 2 {
			t.Errorf("want %v and one new backup, got %v", before, s.files("*"))
		}
	})
}

// fetchFrom makes a change, and returns the backup that f then stores from the node at address.
func (s *site) fetchFrom(f *fetcher, address string) *storedBackup {
	s.t.Helper()
	s.Client()
	s.must(f.reloadClusterFile())
	f.client.Prefer(address)
	s.poll(f)
	return f.dir.newest
}

// The tests have no node key, so they falsify the cached result of the verification instead of the file.
func TestAFalseIndexDoesNotStopTheFetcher(t *testing.T) {
	inSite(t, 3, func(t *testing.T, s *site) {
		f := s.newFetcher()
		addresses := f.client.Addresses()
		s.fetchFrom(f, addresses[0]).statement.Index = 1 << 60
		if stored := s.fetchFrom(f, addresses[0]); stored.digest != s.Leader().View().BackupDigest() {
			t.Errorf("%s is missing the last change", stored.file.Name)
		}
	})
}

func TestOneMemberCannotDisplaceTheBackupsOfAllOthers(t *testing.T) {
	inSite(t, 3, func(t *testing.T, s *site) {
		f := s.newFetcher()
		f.dir.retention.Interval = time.Second
		addresses := f.client.Addresses()
		honest := s.fetchFrom(f, addresses[0]).file.Name
		for range 3 {
			s.fetchFrom(f, addresses[1])
		}
		if files := s.files("*.backup"); len(files) != 2 || filepath.Base(files[0]) != honest {
			t.Errorf("want %s and the newest backup, got %v", honest, files)
		}
	})
}

func TestFetchUsesTheMembersInTurn(t *testing.T) {
	inSite(t, 3, func(t *testing.T, s *site) {
		stop := s.startFetcher()
		for range 30 { // so often that every poll finds a change
			s.Client()
			virtualtime.Sleep(backuppolicy.PollInterval)
		}
		stop()
		f := s.newFetcher()
		s.must(f.dir.scanAndPrune(t.Context(), f.trustedClusterFile()))
		if signers := len(f.dir.newestBySigner); signers != len(s.Members) {
			t.Errorf("the directory has backups from %d members, want %d", signers, len(s.Members))
		}
	})
}

func TestTheFetcherExitsIfItsMountVanishes(t *testing.T) {
	inSite(t, 1, func(t *testing.T, s *site) {
		f := s.newFetcher()
		s.poll(f)
		s.must(os.Rename(s.dir, filepath.Join(t.TempDir(), "unmounted")))
		s.must(os.Mkdir(s.dir, 0o700))
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if err := f.run(ctx); !errors.Is(err, errNotMounted) || len(s.files("*")) > 0 {
			t.Errorf("got %v, and the files %v below the mount point", err, s.files("*"))
		}
	})
}

func TestAMissingMountIsNotWrittenTo(t *testing.T) {
	must := (&site{t: t}).must
	for name, row := range map[string]struct {
		subdirectory string
		isRecorded   bool // this release has already used the directory
	}{
		"a subdirectory":                  {"backups", true},
		"the mount point":                 {"", true},
		"the first start after an update": {"backups", false},
	} {
		mount, away := filepath.Join(t.TempDir(), "mount"), filepath.Join(t.TempDir(), "away")
		clusterPath := filepath.Join(t.TempDir(), "cluster.json")
		d := &backupDirectory{path: filepath.Join(mount, row.subdirectory)}
		must(os.MkdirAll(d.path, 0o700))
		if row.isRecorded {
			must(d.prepare(clusterPath))
		}

		must(os.Rename(mount, away))
		must(os.Mkdir(mount, 0o700))
		if err := d.prepare(clusterPath); !errors.Is(err, errNotMounted) {
			t.Errorf("%s: got %v without the mount", name, err)
		}
		must(os.Remove(mount)) // fails if anything was written
		must(os.Rename(away, mount))
		must(d.prepare(clusterPath))
		must(d.checkMarker())
	}
}

func TestAnUnregisteredFetcherLogsHowToRegister(t *testing.T) {
	inSite(t, 1, func(t *testing.T, s *site) {
		s.key = nodetest.NewOperator("unregistered")
		var log strings.Builder
		f := s.newFetcher()
		f.dir.log = slog.New(slog.NewTextHandler(&log, nil))
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		s.must(f.run(ctx))
		if !strings.Contains(log.String(), "--role fetcher") {
			t.Errorf("the log has no remedy:\n%s", &log)
		}
	})
}
