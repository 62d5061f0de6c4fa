package main

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	nodeapi "github.com/keycustodian/keycustodian/node/api"
)

// These texts must not be in any file.
const (
	plantedName  = "patient-maria-lindqvist"
	plantedValue = "blood group 0 negative"
)

// A process is killed, a device breaks, the key is rotated, and the power is cut. Everything
// acknowledged remains, and no file reveals it.
func TestADatabaseOnItsCustodians(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	c := startSealed(t, "a", "b", "c")
	there := map[string]string{plantedName: plantedValue}
	put := func(p *process) {
		t.Helper()
		name := fmt.Sprintf("%s-%d", plantedName, len(there))
		there[name] = plantedValue + " " + name
		c.must(p, "PUT", "/values/"+name, []byte(there[name]))
	}
	check := func(when string) {
		t.Helper()
		for _, p := range c.nodes {
			for name, value := range there {
				if got := c.must(p, "GET", "/values/"+name, nil); string(got) != value {
					t.Errorf("%s: %s says that %s is %q, not %q", when, p.name, name, got, value)
				}
			}
		}
	}
	c.must(c.nodes[0], "PUT", "/values/"+plantedName, []byte(plantedValue))
	for _, p := range c.nodes {
		put(p)
	}
	check("at first")

	leader := c.leader()
	leader.end(syscall.SIGKILL)
	for _, p := range c.nodes {
		if p != leader {
			put(p)
		}
	}
	// The process's device is lost too.
	if err := os.Remove(c.path(leader.name + "/custodian/device")); err != nil {
		t.Fatal(err)
	}
	c.start(leader, "sealed")
	check("without a device")
	c.mustNodectl(nil, "device", "replace", "--node", leader.name, "--reason", "died", "--wait")
	check("with a new device")

	c.mustNodectl(nil, "key", "rotate", custodianKey)
	c.must(c.nodes[0], "POST", "/rewrap", nil)
	c.mustNodectl(nil, "key", "disable", custodianKey+"@1")
	put(c.nodes[1])

	// Two processes shut down properly, with a snapshot, and one does not.
	for i, how := range []os.Signal{syscall.SIGTERM, syscall.SIGTERM, syscall.SIGKILL} {
		c.nodes[i].end(how)
	}
	if snapshots, err := filepath.Glob(c.path("*/raft/snapshots/*/state.bin")); len(snapshots) != 2 {
		t.Errorf("snapshots: %q, %v", snapshots, err)
	}
	for _, p := range c.nodes {
		c.start(p, "sealed")
	}
	check("after a cold start, with the first version of the key disabled")

	for _, planted := range []string{plantedName, plantedValue} {
		if found := filesWith(t, c.dir, planted); found != nil {
			t.Errorf("%q is in %q", planted, found)
		}
	}
}

// A process whose custodian has yet to join gets the lead, and hands it on. Otherwise no custodian
// could join any more.
func TestAProcessWithoutACustodianDoesNotKeepTheLead(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	c := startCluster(t, "sealed", "a", "b", "c")
	first := c.begin()
	first.end(syscall.SIGKILL)
	eventually(t, "elect another process", func() error { // until then the others name the first one
		if c.leader() == first {
			return errors.New("it still counts as the leader")
		}
		return nil
	})
	c.start(first, "sealed")
	op := c.operator()
	eventually(t, "make a token", func() error {
		_, _, err := op.CreateJoinToken(t.Context(), nodeapi.TokenCreateRequest{}, "")
		return err
	})
}

// If nothing is encrypted, the search of the test above finds the texts.
func TestThePlainCopyIsFound(t *testing.T) {
	t.Parallel()
	c := startCluster(t, "plain", "a")
	c.must(c.nodes[0], "PUT", "/values/"+plantedName, []byte(plantedValue))
	for _, planted := range []string{plantedName, plantedValue} {
		if found := filesWith(t, c.dir, planted); found == nil {
			t.Errorf("%q is in no file", planted)
		}
	}
	c.nodes[0].end(syscall.SIGTERM)
	if snapshots := filesWith(t, c.path("a/raft/snapshots"), plantedValue); snapshots == nil {
		t.Error("it is in no snapshot")
	}
}

// filesWith returns the files below a folder that contain a text. Processes may be writing
// there, so it skips files that have disappeared since they were listed.
func filesWith(t *testing.T, dir, text string) (found []string) {
	t.Helper()
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if errors.Is(err, fs.ErrNotExist) && path != dir {
			return nil
		}
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		content, err := os.ReadFile(path)
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if bytes.Contains(content, []byte(text)) {
			found = append(found, path)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return found
}
