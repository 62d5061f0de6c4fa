package missing_test

import (
	"bytes"
	"compress/gzip"
	"encoding/hex"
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
	"github.com/keycustodian/keycustodian/internal/cluster/missing"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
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

func (s *site) stateOf(path string) missing.State {
	summary, err := fsm.VerifyBackup(bytes.NewReader(s.read(path)))
	s.must(nil, err)
	return missing.StateOfBackup(path, summary)
}

// find compares the backup at path with the directory.
func (s *site) find(path string) missing.Report {
	return missing.Find(s.t.Context(), s.stateOf(path), missing.Evidence{BackupDirs: []string{s.dir}})
}

// restore loses the log, and begins a new incarnation from the backup at path.
func (s *site) restore(path string) {
	ctx, m, op := s.t.Context(), s.Members[0], operator.New(s.OperatorConfig(0))
	defer op.Close()
	m.Close()
	s.must(nil, os.RemoveAll(filepath.Join(m.Config.Dir, "raft")))
	s.must(nil, os.RemoveAll(filepath.Join(m.Config.Dir, "backups")))
	s.must(nil, node.Hold(m.Config))
	m.Start()
	plan, err := op.PlanRestore(ctx, operator.Restore{From: []string{path}, AcceptLoss: true})
	s.must(nil, err)
	s.must(nil, op.ApprovePlan(ctx, plan))
	s.must(nil, op.FollowPlan(ctx, plan, operator.PlanOptions{Folder: s.t.TempDir()}))
	s.Leader()
}

func wantCommands(t *testing.T, report missing.Report, want ...string) {
	t.Helper()
	if got := report.Commands(); !slices.Equal(got, want) {
		t.Errorf("the commands are %q, want %q, for %q", got, want, report.Texts())
	}
}

func wantText(t *testing.T, report missing.Report, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if texts := strings.Join(report.Texts(), "\n"); !strings.Contains(texts, part) {
			t.Errorf("want %q in:\n%s", part, texts)
		}
	}
}

func TestTheNewestBackupOfOneLogIsMissingNothing(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		s.must(s.client.KeyDisable(t.Context(), api.KeyRequest{Key: "k"}))
		s.backUp("disabled.backup")
		s.must(s.client.KeyEnable(t.Context(), api.KeyRequest{Key: "k"}))
		newest := s.backUp("enabled.backup")
		newSite(t, s.dir).backUp("unrelated.backup")
		s.must(nil, os.WriteFile(filepath.Join(s.dir, "notes.txt"), []byte("not a backup"), 0o600))

		if report := s.find(newest); report != nil {
			t.Errorf("want no difference, got %q", report.Texts())
		}
	})
}

func TestAnEarlierIncarnationIsEvidence(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		older := s.backUp("older.backup")
		s.create("payroll")
		s.must(s.client.KeyDelete(t.Context(), api.KeyDeleteRequest{Key: "k"}))
		last := s.backUp("last one.backup")
		importKey := "nodectl key import-backup '" + last + "' payroll"
		wantCommands(t, s.find(older), importKey, "nodectl key disable k@1")

		// The operators may have restored the backup in order to save k, so no command withdraws it any more.
		s.restore(older)
		report := s.find(s.backUp("restored.backup"))
		wantCommands(t, report, importKey)
		wantText(t, report, "k@1 is enabled, but was deleted", "may have been reversed on purpose")
	})
}

// A key that was generated in the cluster accepts no imported version, but the keys of a rebuilt cluster do.
func TestALostRotationIsImportedUnderAnAcceptableName(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		state := s.stateOf(s.backUp("older.backup"))
		s.must(s.client.KeyRotate(t.Context(), api.KeyRequest{Key: "k"}))
		newer := s.backUp("newer.backup")
		evidence, importKey := missing.Evidence{Backups: []string{newer}}, "nodectl key import-backup "+newer+" k"

		report := missing.Find(t.Context(), state, evidence)
		wantCommands(t, report)
		wantText(t, report, "those of k can return only under a new name", newer+" NAME --as NEWNAME")
		state.Rebuild = true
		wantCommands(t, missing.Find(t.Context(), state, evidence), importKey)
		state.OmittedVersions = map[string][]uint64{"k": {1}}
		wantCommands(t, missing.Find(t.Context(), state, evidence))
	})
}

// In the other order, the key would have no usable version in between. A deletion would destroy the data that
// applications have encrypted under the old version since the repair.
func TestADeletedVersionIsDisabledOnlyAfterItsSuccessorHasReturned(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		state := s.stateOf(s.backUp("older.backup"))
		state.Restore = true
		s.must(s.client.KeyRotate(t.Context(), api.KeyRequest{Key: "k"}))
		s.must(s.client.KeyDelete(t.Context(), api.KeyDeleteRequest{Key: "k@1"}))
		evidence := missing.Evidence{Backups: []string{s.backUp("newer.backup")}}

		wantCommands(t, missing.Find(t.Context(), state, evidence),
			"nodectl device quarantine adopt k@2", "nodectl key disable k@1")
	})
}

func TestAnOlderBackupDoesNotReviveADisabledKey(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		older := s.backUp("older.backup")
		s.must(s.client.KeyRotate(t.Context(), api.KeyRequest{Key: "k"}))
		s.backUp("retained.backup")
		s.restore(older)
		s.must(s.client.KeyDisable(t.Context(), api.KeyRequest{Key: "k"}))
		state := s.stateOf(s.backUp("disabled.backup"))
		state.Rebuild = true

		report := missing.Find(t.Context(), state, missing.Evidence{BackupDirs: []string{s.dir}})
		wantCommands(t, report)
		wantText(t, report, "k may be missing on purpose")
	})
}

func TestABackupOutranksTheStateOfANodeThatLagged(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		state := s.stateOf(s.backUp("older.backup"))
		s.must(s.client.KeyDisable(t.Context(), api.KeyRequest{Key: "k"}))
		evidence := missing.Evidence{BackupDirs: []string{s.dir}}
		evidence.Node.PreviousState = s.Members[0].View()
		wantCommands(t, missing.Find(t.Context(), state, evidence), "nodectl key disable k@1")

		s.must(s.client.KeyEnable(t.Context(), api.KeyRequest{Key: "k"}))
		s.backUp("newer.backup")
		wantCommands(t, missing.Find(t.Context(), state, evidence))
	})
}

func TestOmittingOneVersionLeavesTheCommandsForTheOthers(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		s.must(s.client.KeyRotate(t.Context(), api.KeyRequest{Key: "k"}))
		state := s.stateOf(s.backUp("older.backup"))
		state.Rebuild, state.OmittedVersions = true, map[string][]uint64{"k": {1}}
		s.must(s.client.KeyDisable(t.Context(), api.KeyRequest{Key: "k"}))
		evidence := missing.Evidence{Backups: []string{s.backUp("newer.backup")}}
		wantCommands(t, missing.Find(t.Context(), state, evidence), "nodectl key disable k@2")
	})
}

func (s *site) addClient(name string) (fingerprint string) {
	fingerprint = nodetest.NewOperator(name).Public().Fingerprint().String()
	s.must(s.client.ClientAdd(s.t.Context(), api.ClientAddRequest{
		Name: name, Role: api.User, Prefixes: []string{""}, Fingerprint: fingerprint, Verbs: []api.Verb{api.VerbEncrypt},
	}))
	return fingerprint
}

func (s *site) restrict(clients ...string) {
	opened, err := s.client.KeySet(s.t.Context(), api.KeySetRequest{Key: "k", Clients: clients})
	s.must(nil, err)
	var id fsm.CeremonyID
	s.must(hex.Decode(id[:], []byte(opened.ID)))
	s.Approve(id, 1)
	s.Done(id)
}

func TestARestrictionNamesOnlyRemainingClients(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		one, two := s.addClient("one"), s.addClient("two")
		older := s.backUp("older.backup")
		s.restrict(one, two, s.addClient("added-later"))
		s.must(s.client.ClientRemove(t.Context(), api.ClientRemoveRequest{Client: "two"}))
		s.backUp("newer.backup")
		wantCommands(t, s.find(older), "nodectl client remove two", "nodectl key set k --client one")
	})
}

func TestAKeyIsNotGivenToAnotherClient(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		previous, next := s.addClient("previous"), s.addClient("next")
		s.restrict(previous)
		older := s.backUp("older.backup")
		s.restrict(next)
		s.backUp("newer.backup")
		wantCommands(t, s.find(older), "nodectl key disable k")

		// After a restore, the key passes back on purpose. The backups from before the restore do not undo that.
		s.restore(s.backUp("last.backup"))
		s.restrict(previous)
		wantCommands(t, s.find(s.backUp("restored.backup")))
	})
}

// A device does not store the restriction, and a new one waits for approvals.
func TestARestrictedKeyIsNotAdoptedUnasked(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		owner := s.addClient("owner")
		state := s.stateOf(s.backUp("older.backup"))
		state.Restore = true
		s.must(s.client.KeyCreate(t.Context(), api.KeyCreateRequest{Name: "pay", Type: "aes-256", Clients: []string{owner}}))

		report := missing.Find(t.Context(), state, missing.Evidence{Backups: []string{s.backUp("newer.backup")}})
		wantCommands(t, report)
		wantText(t, report, "pay@1 (clients: owner) must be restricted again")
	})
}

func TestALimitIsNotRelaxed(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		s.addClient("app")
		setLimit := func(limit api.Limit) {
			s.must(s.client.ClientLimit(t.Context(), api.ClientLimitRequest{Client: "app", Limit: limit}))
		}
		setLimit(api.Limit{Keys: "*", Count: 5, PerSeconds: 60})
		older := s.backUp("older.backup")
		setLimit(api.Limit{Keys: "*", Hours: &api.Hours{From: "08:00", Until: "18:00", Zone: "UTC"}})
		s.backUp("newer.backup")
		wantCommands(t, s.find(older))
		wantText(t, s.find(older), "client app has its previous permissions")
	})
}

func TestAnExpiredClientIsNotReportedAsRemoved(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		s.addClient("app")
		unlimited := s.backUp("unlimited.backup")
		s.must(s.client.ClientSet(t.Context(), api.ClientSetRequest{Client: "app", ValidForSeconds: 60}))
		expiring := s.backUp("expiring.backup")
		limit := api.Limit{Keys: "*", Count: 5, PerSeconds: 60}
		s.must(s.client.ClientLimit(t.Context(), api.ClientLimitRequest{Client: "app", Limit: limit}))
		s.backUp("limited.backup")
		time.Sleep(2 * time.Minute)

		// An expiry cannot be set in the past, so only a removal takes the access away.
		wantText(t, s.find(unlimited), "client app has access, but has expired")
		wantCommands(t, s.find(unlimited), "nodectl client remove app")

		// Here the client has expired anyway, and must have its limit if it is renewed.
		wantText(t, s.find(expiring), "client app has its previous permissions")
		wantCommands(t, s.find(expiring), "nodectl client limit app --prefix '' --rate 5/60s")
	})
}

func TestTheLatestRestrictionIsReported(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		app := api.ClientAddRequest{Name: "app", Role: api.User, Prefixes: []string{""},
			Fingerprint: nodetest.NewOperator("app").Public().Fingerprint().String(),
			Verbs:       []api.Verb{api.VerbSign, api.VerbEncrypt, api.VerbDecrypt}}
		s.must(s.client.ClientAdd(t.Context(), app))
		state := s.stateOf(s.backUp("oldest.backup"))
		s.must(s.client.ClientSet(t.Context(), api.ClientSetRequest{Client: "app", Verbs: app.Verbs[:2]}))
		named := s.backUp("named.backup")
		s.must(s.client.ClientSet(t.Context(), api.ClientSetRequest{Client: "app", Verbs: app.Verbs[:1]}))
		s.backUp("newest.backup")

		report := missing.Find(t.Context(), state, missing.Evidence{Backups: []string{named}, BackupDirs: []string{s.dir}})
		wantCommands(t, report, "nodectl client set app --remove-verbs encrypt,decrypt")
	})
}

func TestADamagedBackupHidesNoOther(t *testing.T) {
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

		report := s.find(older)
		wantCommands(t, report, "nodectl key import-backup "+intact+" payroll")
		if report[0].Kind != missing.Unreadable || report[0].Source != damaged {
			t.Errorf("the damaged file is not reported first: %q", report.Texts())
		}
	})
}

func TestAnUnusableFileIsReportedIfItMayBeNewer(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		compress := func(path string) {
			var b bytes.Buffer
			w := gzip.NewWriter(&b)
			s.must(w.Write(s.read(path)))
			s.must(nil, w.Close())
			s.must(nil, os.WriteFile(path+".gz", b.Bytes(), 0o600))
		}
		state := s.backUp("state.backup")
		s.create("payroll")
		newer := s.backUp("newer.backup")
		s.must(nil, os.WriteFile(newer+".sha256", nil, 0o600))
		unreadable := func() (names []string) {
			for _, d := range s.find(state) {
				if d.Kind == missing.Unreadable {
					names = append(names, filepath.Base(d.Source))
				}
			}
			return names
		}
		if got := unreadable(); got != nil {
			t.Errorf("%q cannot matter", got)
		}
		compress(newer)
		s.must(nil, os.Rename(newer, newer+".enc"))
		s.must(nil, os.Truncate(newer+".enc", 3))
		if got := unreadable(); !slices.Equal(got, []string{"newer.backup.enc", "newer.backup.gz"}) {
			t.Errorf("got %q", got)
		}
	})
}

func TestUnknownFormatsMatterOnlyBesideBackups(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		state, dirs := s.stateOf(s.backUp("state.backup")), []string{t.TempDir()}
		s.must(nil, os.WriteFile(filepath.Join(dirs[0], "a.deb"), bytes.Repeat([]byte{1, 0xFE}, 999), 0o600))
		beside := missing.Find(t.Context(), state, missing.Evidence{BackupDirs: dirs})
		elsewhere := missing.Find(t.Context(), state, missing.Evidence{OtherDirs: dirs})
		if len(beside) != len(elsewhere)+1 {
			t.Errorf("got %q and %q", beside.Texts(), elsewhere.Texts())
		}
	})
}

func TestOnlyALaterDKEKCallsForARekey(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		state := s.stateOf(s.backUp("state.backup"))
		daysFromNow := func(days int) int64 { return time.Now().AddDate(0, 0, days).UnixMilli() }
		own := missing.Escrow{Path: "own.escrow", KCV: state.KCV, Time: daysFromNow(-2)}
		for name, c := range map[string]struct {
			days    int
			isNewer bool
		}{
			"before the state's DKEK":            {-3, false},
			"between that DKEK and the state":    {-1, true},
			"after the last change of the state": {1, true},
		} {
			other := missing.Escrow{Path: "other.escrow", KCV: dkek.KCV{1}, Time: daysFromNow(c.days)}
			report := missing.Find(t.Context(), state, missing.Evidence{Escrows: []missing.Escrow{own, other}})
			if callsForRekey := strings.Contains(fmt.Sprint(report.Texts()), "--rekey"); callsForRekey != c.isNewer {
				t.Errorf("an escrow from %s: %q", name, report.Texts())
			}
			wantCommands(t, report) // only people can tell who is to hold the escrow
		}
	})
}

// A restore of an old backup can continue with the DKEK that replaced the backup's. The backup's own DKEK is then the
// older one, even if other evidence shows it in use after the backup was written.
func TestARestoreAcrossARekeyCallsForNoOtherRekey(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		state := s.stateOf(s.backUp("state.backup"))
		beforeRekey := missing.Escrow{Path: "old.escrow", KCV: state.KCV, Time: time.Now().Add(time.Hour).UnixMilli()}
		state.Restore, state.KCV = true, dkek.KCV{1}

		report := missing.Find(t.Context(), state, missing.Evidence{Escrows: []missing.Escrow{beforeRekey}})
		if len(report) != 0 {
			t.Errorf("got %q, want no differences", report.Texts())
		}
	})
}

func TestForgedTextStaysText(t *testing.T) {
	inSite(t, func(t *testing.T, s *site) {
		device := fsm.FormerDevice{Serial: "--wiped", KCV: dkek.KCV{1}, Lost: "x'; reboot\n$(id)"}
		evidence := missing.Evidence{Node: missing.NodeRecords{Devices: []fsm.FormerDevice{device}}}
		state := s.stateOf(s.backUp("state.backup"))
		report := missing.Find(t.Context(), state, evidence)

		want := fmt.Sprintf(`  nodectl device retire --lost --kcv %v --reason 'x'\''; reboot $(id)' -- --wiped`, state.KCV)
		if lines := missing.CommandLines(report.Commands()); len(lines) != 2 || lines[1] != want {
			t.Errorf("got %q, want a heading and %q", lines, want)
		}
		if strings.Contains(report[0].Text, "\n") {
			t.Errorf("the text has several lines: %q", report[0].Text)
		}
	})
}

func TestManyDifferencesAreCounted(t *testing.T) {
	testtier.Long(t)
	inSite(t, func(t *testing.T, s *site) {
		for i := range 103 {
			s.create(fmt.Sprint("old-", i))
		}
		older := s.backUp("older.backup")
		for i := range 103 {
			s.must(s.client.KeyDisable(t.Context(), api.KeyRequest{Key: fmt.Sprint("old-", i)}))
			s.create(fmt.Sprint("new-", i))
		}
		newer := s.backUp("newer.backup")

		report := s.find(older)
		texts, commands := strings.Join(report.Texts(), "\n"), report.Commands()
		if !strings.Contains(texts, "3 more differences") || !strings.Contains(texts, "103 key versions are missing") {
			t.Errorf("the differences are not counted:\n%s", texts)
		}
		if len(commands) != 102 || !strings.HasPrefix(commands[0], "nodectl key import-backup "+newer+" new-0 ") {
			t.Errorf("want two imports, and 100 commands that disable a version: %q", commands)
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
			report := missing.Find(t.Context(), s.stateOf(path), missing.Evidence{Backups: []string{other}})
			if texts := strings.Join(report.Texts(), "\n"); !strings.Contains(texts, "is missing (k@1)") {
				t.Errorf("%s: the other key is not reported as missing:\n%s", path, texts)
			}
		}
	})
}
