package main

import (
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The API has no access control, so only loopback addresses are accepted.
func TestOnlyLoopbackAddresses(t *testing.T) {
	for address, good := range map[string]bool{"127.0.0.1": true, "::1": true, "10.0.0.1": false, "0.0.0.0": false, "localhost": false, "": false} {
		_, err := parseFlags([]string{"--dir", "d", "--name", "a", "--peers", "a=" + address, "--seal-source", "file:seal"})
		if (err == nil) != good {
			t.Errorf("%q: %v", address, err)
		}
	}
}

// A process that cannot decrypt ends, so that it does not lead the others.
func TestAProcessWithoutItsSealSecretEnds(t *testing.T) {
	t.Parallel()
	c := startCluster(t, "sealed", "a")
	c.nodes[0].end(os.Kill)
	if err := os.Remove(c.path("a.seal")); err != nil {
		t.Fatal(err)
	}
	c.start(c.nodes[0], "sealed")
	if err := c.nodes[0].cmd.Wait(); err == nil {
		t.Error("it ended with exit code 0")
	}
	if said, err := os.ReadFile(c.path("a.log")); !strings.Contains(string(said), "a.seal") {
		t.Errorf("it does not say why: %s %v", said, err)
	}
}

// A process ends and says why if its flags do not fit its data.
func TestAProcessUnderOtherFlags(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	c := startCluster(t, "sealed", "a")
	c.must(c.nodes[0], "GET", "/values/", nil) // waits until it leads
	began := c.peers
	ends := func(why string) {
		t.Helper()
		second := &process{name: "a"}
		c.start(second, "sealed")
		if err := second.cmd.Wait(); err == nil {
			t.Error("it ended with exit code 0")
		}
		if said, err := os.ReadFile(c.path("a.log")); !strings.Contains(string(said), why) {
			t.Errorf("it does not say %q: %s %v", why, said, err)
		}
	}
	ends("in use by another process")
	c.nodes[0].end(os.Kill)
	c.peers = began + ",b=127.0.0.2"
	ends("--peers cannot be changed")
}

// A value that is too long for the log is refused, and the error says how long it may be.
func TestATooLongValue(t *testing.T) {
	t.Parallel()
	c := startCluster(t, "plain", "a")
	c.must(c.nodes[0], "PUT", "/values/long", make([]byte, maxValue))
	if status, said, err := c.ask(c.nodes[0], "PUT", "/values/longer", make([]byte, maxValue+1)); status != 413 ||
		!strings.Contains(string(said), "the limit is 1048576 bytes") {
		t.Errorf("%d %s %v", status, said, err)
	}
}
