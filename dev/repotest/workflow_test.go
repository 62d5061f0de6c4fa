package repotest

import (
	"regexp"
	"strings"
	"testing"
)

func TestGitHubRunsEveryPartOfCI(t *testing.T) {
	t.Chdir(root)
	script := read(t, ".ci/run")
	var parts []string
	for _, match := range regexp.MustCompile(`(?m)^part_(\w+)\(\)`).FindAllStringSubmatch(script, -1) {
		parts = append(parts, match[1])
	}
	if want := "set -- " + strings.Join(parts, " ") + "\n"; !strings.Contains(script, want) {
		t.Errorf(".ci/run must run all its parts by default: want %q", want)
	}
	if want := "part: [" + strings.Join(parts, ", ") + "]"; !strings.Contains(read(t, ".github/workflows/ci.yml"), want) {
		t.Errorf("ci.yml must have a job for each part of .ci/run: want %q", want)
	}
}
