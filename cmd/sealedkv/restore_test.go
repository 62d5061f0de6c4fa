package main

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The database is restored from a backup that has no key of today: no data key, no key for names,
// and an older version of the custodians' key. What is put afterwards can be read at another
// process, after the cluster is restored, and after a restart.
func TestARestoredDatabaseKeepsWhatIsPut(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	c := startSealed(t, "a", "b", "c")
	backup := c.must(c.nodes[0], "GET", "/backup", nil)
	c.mustNodectl(nil, "key", "rotate", custodianKey)
	c.must(c.nodes[0], "PUT", "/values/lost", []byte("by the restore"))
	c.must(c.leader(), "PUT", "/backup", backup)
	if status, said, err := c.ask(c.leader(), "GET", "/values/lost", nil); status != 404 {
		t.Errorf("the backup was not restored: %d %s %v", status, said, err)
	}
	there := map[string]string{}
	for i := range 5 {
		name := fmt.Sprintf("since-%d", i)
		there[name] = "value of " + name
		c.must(c.nodes[i%3], "PUT", "/values/"+name, []byte(there[name]))
	}
	check := func(when string, at *process) {
		t.Helper()
		for name, value := range there {
			if got := c.must(at, "GET", "/values/"+name, nil); string(got) != value {
				t.Errorf("%s: %s is %q", when, name, got)
			}
		}
	}
	at := c.leader()
	check("at once", at)

	c.mustNodectl(nil, "cluster", "restore", "--yes", "--dir", c.dir)
	c.mustNodectl(nil, "key", "create", "later", "--type", "aes-256") // changes are accepted again
	at.end(syscall.SIGKILL)                                           // it sealed all of them
	for _, p := range c.nodes {
		if p != at {
			check("at another process", p)
		}
	}
	c.start(at, "sealed")
	for _, p := range c.nodes {
		p.end(syscall.SIGTERM) // not SIGINT: in a background job of a shell, a process that has just started ignores that
	}
	for _, p := range c.nodes {
		c.start(p, "sealed")
	}
	check("after a restart", at)
}

// The version that wraps the backup's data key has been destroyed since.
func TestARestoreNamesTheVersionsThatOldDataNeeds(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	c := startSealed(t, "a", "b", "c")
	c.must(c.nodes[0], "PUT", "/values/old", []byte("old"))
	backup := c.must(c.nodes[0], "GET", "/backup", nil)
	c.mustNodectl(nil, "key", "rotate", custodianKey)
	c.must(c.nodes[0], "POST", "/rewrap", nil)
	c.mustNodectl(nil, "key", "delete", custodianKey+"@1", "--after", "0s", "--yes")
	eventually(t, "the version is destroyed", func() error {
		shown, err := c.nodectl(nil, "key", "show", custodianKey, "-o", "json")
		if err == nil && !strings.Contains(shown, `"destroyed"`) {
			err = errors.New(shown)
		}
		return err
	})
	c.must(c.leader(), "PUT", "/backup", backup)

	restore := []string{"cluster", "restore", "--yes", "--dir", c.dir}
	if _, err := c.nodectl(nil, restore...); !strings.Contains(fmt.Sprint(err), "needs "+custodianKey+"@1") {
		t.Fatalf("the restore does not name the version: %v", err)
	}
	extracted := c.path("custodians.unsigned")
	c.check(os.WriteFile(c.path("database.bak"), backup, 0o600))
	c.mustNodectl(nil, "cluster", "backup", "extract", c.path("database.bak"), "--out", extracted)
	c.mustNodectl(nil, append(restore, "--trust", extracted, "--base", extracted)...)
	c.mustNodectl(nil, "key", "enable", custodianKey+"@1")
	c.nodes[0].end(syscall.SIGTERM) // it has cached the data key
	c.start(c.nodes[0], "sealed")
	if got := c.must(c.nodes[0], "GET", "/values/old", nil); string(got) != "old" {
		t.Errorf("the old value is %q", got)
	}
}
