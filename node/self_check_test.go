package node_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// restartWithFiles restarts m with its secrets and its certificate in dir, and with a software device that is not wrapped.
func restartWithFiles(t *testing.T, m *nodetest.Member, dir string) {
	m.Close()
	m.Seal.With(func(p []byte) { clustertest.Must(t, os.WriteFile(dir+"/seal", fmt.Appendf(nil, "%x", p), 0o600)) })
	clustertest.Must(t, os.WriteFile(dir+"/pin", []byte(nodetest.PIN), 0o600))
	ordinary(t, dir+"/cert", dir+"/key", 1000*time.Hour)
	m.Config.APICertificateFile, m.Config.APICertificateKeyFile = dir+"/cert", dir+"/key"
	m.Config.SecretSources = map[string]string{"seal-source": "file:" + dir + "/seal", "pin-source": "file:" + dir + "/pin"}
	device, err := soft.Open(soft.Options{Path: m.DeviceFile(), Seal: m.Seal})
	clustertest.Must(t, err)
	m.Config.Device.Device = device
	m.Node, err = node.Open(t.Context(), m.Config)
	clustertest.Must(t, err)
	virtualtime.Sleep(10 * time.Second)
}

// damageFile damages the file at path, and returns a function that puts the original back.
func damageFile(t *testing.T, path, how string) (undo func()) {
	content, err := os.ReadFile(path)
	clustertest.Must(t, err)
	if how == "truncated" {
		size := len(content) / 2
		if filepath.Base(path) == "log.db" { // the process would crash on a page that is mapped but gone
			size = len(content) - 1
		}
		clustertest.Must(t, os.Truncate(path, int64(size)))
		return func() {
			file, err := os.OpenFile(path, os.O_WRONLY, 0)
			clustertest.Must(t, err)
			defer file.Close()
			_, err = file.WriteAt(content[size:], int64(size))
			clustertest.Must(t, err)
		}
	}
	if how == "unreadable" && os.Geteuid() != 0 {
		clustertest.Must(t, os.Chmod(path, 0))
		return func() { clustertest.Must(t, os.Chmod(path, 0o600)) }
	}
	away := filepath.Join(t.TempDir(), "away")
	clustertest.Must(t, os.Rename(path, away))
	switch how {
	case "replaced":
		clustertest.Must(t, os.WriteFile(path, []byte(rand.Text()+"ghijkl"), 0o600))
	case "unreadable": // root can read a file with any mode, but not a link to itself
		clustertest.Must(t, os.Symlink(path, path))
	}
	return func() { clustertest.Must(t, os.Rename(away, path)) }
}

func TestTheStatusReportsEachFileThatARestartWouldMiss(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Dir: t.TempDir()})
		m, secrets := f.Follower(), t.TempDir()
		restartWithFiles(t, m, secrets)
		f.Create(m, "k", hsm.Ed25519)
		virtualtime.Sleep(time.Minute)

		// Each file maps to the text that must appear in a warning.
		files := map[string]string{
			m.DeviceFile(): "device replace --node " + m.Name, secrets + "/seal": "seal-source", secrets + "/pin": "pin-source",
			secrets + "/cert": "certificate", secrets + "/key": "certificate",
		}
		for _, name := range []string{"identity", "pins", "members", "peers", "releases", "slots", "mark", "raft/log.db"} {
			files[m.Config.Dir+"/"+name] = m.Config.Dir + "/" + name
		}
		for path, want := range files {
			for _, how := range []string{"deleted", "truncated", "replaced", "unreadable"} {
				if info, err := os.Stat(path); err == nil && info.Size() == 0 && how == "truncated" {
					continue
				}
				undo := damageFile(t, path, how)
				own, _ := clustertest.StatusOn(f.Cluster, m, api.TopicRestart)
				_, warnings := clustertest.StatusOn(f.Cluster, f.Leader(), api.TopicRestart)
				undo()
				if isOtherPIN := want == "pin-source" && (how == "truncated" || how == "replaced"); isOtherPIN {
					warnings = m.Name + strings.Join(own.Node.Unchecked, "")
				}
				if !strings.HasPrefix(warnings, m.Name) || !strings.Contains(warnings, want) {
					t.Errorf("%s was %s, and the warnings are %q", path, how, warnings)
				}
				virtualtime.Sleep(3 * time.Second)
				if own, warnings := clustertest.StatusOn(f.Cluster, m, api.TopicRestart); warnings != "" || own.Node.Unchecked != nil {
					t.Fatalf("%s is back, but the status has %q and %q", path, warnings, own.Node.Unchecked)
				}
			}
		}

		for _, how := range []string{"deleted", "truncated", "replaced", "unreadable"} {
			undo := damageFile(t, m.Config.Dir+"/shares/1-1", how)
			if status, _ := clustertest.StatusOn(f.Cluster, f.Leader(), api.TopicRestart); slices.Contains(status.Restore.Holders, m.Name) {
				t.Errorf("the share was %s, and still counts", how)
			}
			undo()
			if status, _ := clustertest.StatusOn(f.Cluster, f.Leader(), api.TopicRestart); len(status.Restore.Holders) != 3 {
				t.Errorf("the share is back, and the holders are %v", status.Restore.Holders)
			}
		}
	})
}

func TestAMissingOrChangedSnapshotIsWrittenAgain(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Dir: t.TempDir()})
		m := f.Leader()
		clustertest.Must(t, clustertest.TakeSnapshot(m.Node))
		for _, name := range []string{"state.bin", "meta.json"} {
			for _, how := range []string{"deleted", "truncated", "replaced", "unreadable"} {
				paths, _ := filepath.Glob(m.Config.Dir + "/raft/snapshots/*/" + name)
				damageFile(t, paths[0], how)
				wantRestartWarning(t, f, m, name, "repaired")
				m.Restart()
				f.Leader()
			}
		}
	})
}

func TestANodeChecksItselfUnasked(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		m := c.Leader()
		clustertest.RemoveFile(m.Config.Memory, "shares/1-1")
		virtualtime.Sleep(10 * time.Minute)
		if self, _ := m.View().Member(m.ID()); self.Share.OK {
			t.Error("the deleted share still counts as healthy")
		}
	})
}

func TestALostShareIsReportedWithoutAQuorum(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m := c.Members[0]
		virtualtime.Sleep(5 * time.Second)
		c.CrashAll(c.Members[1:]...)
		virtualtime.Sleep(5 * time.Second)
		clustertest.RemoveFile(m.Config.Memory, "shares/1-1")
		if status := clustertest.StatusOnSocket(t.Context(), m.Node); !slices.Contains(status.Topics, api.TopicRestart) {
			t.Errorf("the warnings are %q", status.Warnings)
		}
	})
}

func TestChecksOfABusyNodeRaiseNoAlarmAndAreRateLimited(t *testing.T) {
	t.Parallel()
	for _, hosted := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			f := clustertest.Start(t, 1, nodetest.Options{Dir: t.TempDir(), Hosted: hosted})
			m := f.Leader()
			warnings := func() string {
				_, text := clustertest.StatusOn(f.Cluster, m, api.TopicRestart)
				return text
			}
			for i := range 3 {
				f.Create(m, fmt.Sprint("k", i), hsm.Ed25519)
				if text := warnings(); text != "" {
					t.Fatal(text)
				}
				virtualtime.Sleep(time.Minute)
			}
			index := m.View().Index()
			for range 30 {
				warnings()
			}
			if m.View().Index() != index {
				t.Error("a check has changed the state")
			}
			clustertest.Must(t, os.Remove(m.Config.Dir+"/pins"))
			if warnings() != "" {
				t.Error("the node checks itself at any rate")
			}
			virtualtime.Sleep(2 * time.Second)
			if warnings() == "" {
				t.Error("the node no longer checks itself")
			}
		})
	}
}

func TestATruncatedDeviceFileIsStillReportedAfterTheNextKey(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Dir: t.TempDir()})
		m := f.Leader()
		restartWithFiles(t, m, t.TempDir())
		damageFile(t, m.DeviceFile(), "truncated")
		f.Create(m, "k", hsm.Ed25519) // extends the file to the size that the device expects
		if _, warnings := clustertest.StatusOn(f.Cluster, m, api.TopicRestart); !strings.Contains(warnings, "was truncated") {
			t.Errorf("the warnings are %q", warnings)
		}
	})
}

func TestAPINFileIsComparedWithTheChangedPIN(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Dir: t.TempDir()})
		m, secrets := f.Leader(), t.TempDir()
		restartWithFiles(t, m, secrets)
		const newPIN = "902174"
		clustertest.Must(t, clustertest.DeviceOf(m.Node).ChangePIN(t.Context(), clustertest.SecretOf(nodetest.PIN), clustertest.SecretOf(newPIN)))
		if _, warnings := clustertest.StatusOn(f.Cluster, m, api.TopicRestart); !strings.Contains(warnings, "pin-source") {
			t.Errorf("the file has the old PIN, and the warnings are %q", warnings)
		}
		clustertest.Must(t, os.WriteFile(secrets+"/pin", []byte(newPIN), 0o600))
		if own, warnings := clustertest.StatusOn(f.Cluster, m, api.TopicRestart); warnings != "" || own.Node.Unchecked != nil {
			t.Errorf("the file has the new PIN, but the status has %q and %q", warnings, own.Node.Unchecked)
		}
	})
}

func TestEveryMemberReportsTheSettingsAndRulesOfAnother(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Dir: t.TempDir()})
		m := f.Follower()
		for _, fatal := range []bool{false, true} {
			m.Config.CheckSettings = func(context.Context) ([]error, bool) { return []error{errors.New("no module")}, fatal }
			m.Restart()
			virtualtime.Sleep(10 * time.Second)
			status, warning := clustertest.StatusOn(f.Cluster, f.Leader(), api.TopicRestart)
			isFatal := status.WarningCauses[strings.TrimSpace(warning)] == api.CauseFileDamaged
			if !strings.HasPrefix(warning, m.Name) || !strings.Contains(warning, "no module") || isFatal != fatal {
				t.Errorf("with fatal = %v, the status has %q and %v", fatal, warning, status.WarningCauses)
			}
		}
	})
}

func TestTheStatusSaysWhetherARestartNeedsAPerson(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Dir: t.TempDir()})
		m := f.Leader()
		for source, want := range map[string]string{"prompt": "a person, who must enter", "credential:seal": "without a person"} {
			m.Close()
			m.Config.SecretSources = map[string]string{"seal-source": source}
			m.Start()
			virtualtime.Sleep(time.Minute)
			status, _ := clustertest.StatusOn(f.Cluster, m, api.TopicRestart)
			if got := strings.Join(status.Node.Unchecked, "; "); !strings.Contains(got, want) {
				t.Errorf("%s: a restart depends on %q", source, got)
			}
			if kind, _, _ := strings.Cut(source, ":"); status.Members[0].SealSource != kind {
				t.Errorf("%s is recorded as %q", source, status.Members[0].SealSource)
			}
		}
	})
}
