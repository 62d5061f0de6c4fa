package main

import (
	"bytes"
	"net/http"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/dev/releasetest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// A release leaves a snapshot, later log entries and a backup. Each has a data key and a version of the cluster's key.
func TestReleasedDatabasesOpen(t *testing.T) {
	testtier.Long(t)
	testtier.Programs(t, "git", "tar")
	t.Parallel()
	for _, release := range releasetest.All() {
		t.Run(release.Name, func(t *testing.T) { checkReleasedDatabase(t, release) })
	}
}

func checkReleasedDatabase(t *testing.T, release releasetest.Release) {
	if release != releasetest.Previous() {
		testtier.Release(t) // building a release takes minutes
	}
	c := startProgram(t, release.Sealedkv(t), "sealed", "a", "b", "c").setUp()
	a := c.nodes[0]
	restart := func(how syscall.Signal, program string) {
		for _, p := range c.nodes {
			p.end(how)
		}
		for _, p := range c.nodes {
			p.program = program
			c.start(p, "sealed")
		}
	}
	put := func(name string) { c.must(a, "PUT", "/values/"+name, []byte(name)) }
	expect := func(names string) { // listing the names decrypts every value
		t.Helper()
		if got := c.must(a, "GET", "/values/", nil); string(got) != names {
			t.Fatalf("the names are %q, want %q", got, names)
		}
		if got := c.must(a, "GET", "/values/snapshot", nil); string(got) != "snapshot" {
			t.Fatalf("the value is %q", got)
		}
	}
	put("snapshot")
	var backup []byte
	if release.Since("0.2.0") {
		backup = c.must(a, "GET", "/backup", nil)
	}
	restart(syscall.SIGTERM, a.program)
	put("log")
	c.mustNodectl(nil, "key", "rotate", custodianKey)
	c.must(a, "POST", "/rewrap", nil)

	restart(syscall.SIGKILL, "")
	expect("log\nsnapshot\n")
	put("new")
	restart(syscall.SIGTERM, "")
	expect("log\nnew\nsnapshot\n")
	if backup == nil {
		return
	}
	damaged := bytes.Clone(backup)
	damaged[len(damaged)-100] ^= 1
	if status, _, err := c.ask(a, "PUT", "/backup", damaged); err != nil || status == http.StatusOK {
		t.Fatalf("a damaged backup: %d, %v", status, err)
	}
	for _, path := range []string{"/rows", "/backup"} {
		put("overwritten")
		c.must(a, "PUT", path, backup)
		expect("snapshot\n")
	}
}
