package main

import (
	"fmt"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// The database is restored from a backup that has no key of today: no data key, no key for names,
// and an older version of the custodians' key. What is put afterwards can be read at another
// process, after the custodians went on, and after a restart.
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

	c.mustNodectl(at, "cluster", "go-on", "--reason", "restored", "--plan", c.path("plan.json"))
	c.mustNodectl(nil, "approve", c.path("plan.json"), "--out", c.path("alice.sig"), "--yes")
	c.mustNodectl(at, "cluster", "go-on", "--plan", c.path("plan.json"), "--signature", c.path("alice.sig"), "--yes")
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
