package repotest

import (
	"regexp"
	"slices"
	"strconv"
	"testing"
)

// The second module file, which our own programs are built with, has no older version than go.mod.
func TestNewestIsNotOlder(t *testing.T) {
	t.Chdir(root)
	newest := map[string]string{}
	for _, required := range readModuleFile(t, "internal/dev/newest/newest.mod").Require {
		newest[required.Path] = required.Version
	}
	for _, required := range readModuleFile(t, "go.mod").Require {
		got := newest[required.Path]
		if got == "" && required.Indirect {
			continue // newer versions of others can do without it
		}
		if slices.Compare(numbers(got), numbers(required.Version)) < 0 {
			t.Errorf("internal/dev/newest/newest.mod has version %q of %s, and go.mod has %s: edit it, "+
				"then run `go mod tidy -modfile=internal/dev/newest/newest.mod`",
				got, required.Path, required.Version)
		}
	}
}

// numbers returns the numbers in a version, by which versions are in order.
func numbers(version string) []int {
	var all []int
	for _, digits := range regexp.MustCompile(`\d+`).FindAllString(version, -1) {
		n, _ := strconv.Atoi(digits)
		all = append(all, n)
	}
	return all
}
