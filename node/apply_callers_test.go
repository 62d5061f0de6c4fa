package node_test

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// Nothing else passes commands to Raft, or reads their results.
func TestGuard01NobodyButProposeCallsApply(t *testing.T) {
	t.Parallel()
	own, err := filepath.Glob("*.go")
	if err != nil {
		t.Fatal(err)
	}
	below, err := filepath.Glob("internal/*/*.go")
	if err != nil {
		t.Fatal(err)
	}
	files := append(own, below...)
	calls := map[string][]string{}
	for what, pattern := range map[string]string{
		"a Raft":           `\*raft\.Raft\b`,
		"Apply":            `\braft\.Apply(Log)?\(`,
		"an ApplyFuture":   `\braft\.ApplyFuture\b`,
		"propose to a log": `\b[lL]og\.Propose\(`,
	} {
		for _, file := range files {
			if strings.HasSuffix(file, "_test.go") {
				continue
			}
			content, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			for range regexp.MustCompile(pattern).FindAll(content, -1) {
				calls[what] = append(calls[what], file)
			}
		}
	}
	calls["a Raft"] = slices.Compact(calls["a Raft"]) // the calls are counted below
	for what, want := range map[string][]string{
		"a Raft": {"hostlog.go", "internal/hostlog/data_keys.go", "internal/hostlog/raft.go",
			"internal/replog/follower_guard.go", "internal/replog/guarded_raft.go",
			"internal/replog/heartbeat.go", "internal/replog/host_raft.go", "internal/replog/raft.go"},
		"Apply": {"internal/hostlog/raft.go", "internal/replog/propose.go"},
		"an ApplyFuture": {"internal/hostlog/raft.go", "internal/hostlog/raft.go", "internal/replog/propose.go", "internal/replog/propose.go",
			"internal/replog/propose.go", "internal/replog/raft.go"},
		"propose to a log": {"internal/local/propose.go"},
	} {
		if !slices.Equal(calls[what], want) {
			t.Errorf("%s is in %v, want %v: only propose handles both errors", what, calls[what], want)
		}
	}
}
