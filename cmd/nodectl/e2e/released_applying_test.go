package e2e

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/applycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// The same command with the same file resumes the plan of a release's interrupted apply, and opens no second plan.
func TestReleasedApplyIsResumed(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	eachSample(t, "applying.tar.gz", func(s sample) {
		s.startPlanned(0)
		var interrupted api.PostedPlan
		s.json("apply.plan", &interrupted)

		var approver sync.WaitGroup
		approver.Go(func() { s.nodectl("bob.json", "bob.pem", "approve", s.path("apply.plan"), "--yes") })
		apply := []string{"apply", s.path("applied.yaml")}
		output := s.nodectl("D/cluster.json", "alice.pem", append(apply, "--yes", "-o", "json")...)
		approver.Wait()

		var result struct{ Plan struct{ ID string } }
		s.must(json.Unmarshal(output, &result))
		if result.Plan.ID != interrupted.ID {
			s.t.Errorf("apply ran the plan %q, want %q", result.Plan.ID, interrupted.ID)
		}
		s.nodectl("D/cluster.json", "alice.pem", append(apply, "--diff")...)
	})
}

// nodectl runs an apply or plan command on the sample's clock and network, and returns its output. The test fails
// unless the command succeeds.
func (s sample) nodectl(clusterFile, keyFile string, args ...string) []byte {
	s.t.Helper()
	var stdout, stderr bytes.Buffer
	env := map[string]string{"NODECTL_CLUSTER": s.path(clusterFile), "NODECTL_KEY": s.path(keyFile)}
	app := &cli.App{
		Streams: cli.Streams{In: strings.NewReader(""), Out: &stdout, Err: &stderr},
		Getenv:  func(name string) string { return env[name] },
		Dial:    s.dial,
		Commands: func(a *cli.App, root *cobra.Command) {
			root.AddCommand(applycmd.ApplyCommand(a), approvecmd.Command(a))
		},
	}
	if code := app.Run(s.t.Context(), append([]string{"--timeout", "5m"}, args...)); code != 0 {
		s.t.Errorf("nodectl %s exits with %d:\n%s%s", strings.Join(args, " "), code, &stderr, &stdout)
	}
	return stdout.Bytes()
}

// The fetcher continues in a release's directory. It accepts the backups that are there, and adds one with a new key.
func TestReleasedFetcherContinues(t *testing.T) {
	testtier.Programs(t, "ip")
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		if !r.hasSample("applying.tar.gz") || !proctest.InOwnNetwork(t) {
			return
		}
		dir := r.unpack("applying.tar.gz")
		backupDir := filepath.Join(dir, "offsite/backups")
		backups := func() []string {
			names, err := filepath.Glob(filepath.Join(backupDir, "*.backup"))
			if err != nil {
				t.Fatal(err)
			}
			return names
		}
		old := r.start(filepath.Join(dir, "D"))
		old.AwaitReady()
		fetch := func(flags ...string) {
			t.Helper()
			old.Nodectl(nil, append([]string{
				"--cluster", filepath.Join(dir, "offsite.json"), "--key", filepath.Join(dir, "offsite.pem"),
				"cluster", "backup", "fetch", "--dir", backupDir, "--once",
			}, flags...)...)
		}

		released := backups()
		old.CreateKey("fetched/third")
		fetch()
		added := slices.DeleteFunc(backups(), func(name string) bool { return slices.Contains(released, name) })
		if len(released) != 2 || len(added) != 1 || len(backups()) != 3 {
			t.Fatalf("the directory has %q, want the two backups %q and a new one", backups(), released)
		}
		var summary struct {
			Verified bool
			Keys     int
		}
		output := old.Nodectl(nil, "cluster", "backup", "inspect", added[0], "-o", "json")
		if err := json.Unmarshal([]byte(output), &summary); err != nil || !summary.Verified || summary.Keys != 3 {
			t.Errorf("want a verified backup of three keys: %v\n%s", err, output)
		}

		// The fetcher deletes only files that it has recognised and verified. The first backup is not checked, because
		// it may still be the newest daily one.
		fetch("--keep", "1")
		if _, err := os.Stat(released[1]); err == nil {
			t.Errorf("the release's backups do not count towards the retention: %q", backups())
		}
	})
}
