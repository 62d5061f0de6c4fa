package main

import (
	"errors"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// Nobody requests a rewrap between the rotation and the deletion.
func TestValuesOutliveTheVersionThatWrappedTheirDataKey(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	c := startSealed(t, "a", "b", "c")
	awaitKey := func(want string) {
		t.Helper()
		eventually(t, want, func() error {
			shown, err := c.nodectl(nil, "key", "show", custodianKey, "-o", "json")
			first, _, _ := strings.Cut(shown, `"number": 2`)
			if err == nil && (strings.Contains(first, "data_keys") || !strings.Contains(first, want)) {
				err = errors.New(shown)
			}
			return err
		})
	}
	c.must(c.nodes[0], "PUT", "/values/before", []byte("before"))
	c.mustNodectl(nil, "key", "rotate", custodianKey)
	awaitKey(`"enabled"`)
	c.mustNodectl(nil, "key", "delete", custodianKey+"@1", "--after", "0s", "--yes")
	awaitKey(`"destroyed"`)
	c.must(c.nodes[0], "PUT", "/values/after", []byte("after"))

	for _, p := range c.nodes {
		p.end(syscall.SIGTERM)
	}
	for _, p := range c.nodes {
		c.start(p, "sealed")
	}
	c.must(c.nodes[0], "PUT", "/rows", c.must(c.nodes[0], "GET", "/backup", nil))
	for _, name := range []string{"before", "after"} {
		if got := c.must(c.nodes[0], "GET", "/values/"+name, nil); string(got) != name {
			t.Errorf("%s is %q", name, got)
		}
	}
}
