package node

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// Only the record of releases is appended to; every other file of a node is replaced as a whole.
// After a crash, an appended file may end within a record, which each reader would have to handle.
func TestOnlyReleasesAreAppendedTo(t *testing.T) {
	t.Parallel()
	found := false
	for _, pattern := range []string{"*.go", "internal/*/*.go"} {
		sources, err := filepath.Glob(pattern)
		if err != nil || len(sources) == 0 {
			t.Fatalf("%s: %v", pattern, err)
		}
		for _, name := range sources {
			if strings.HasSuffix(name, "_test.go") || name == "faults.go" { // it only passes the call on
				continue
			}
			source, err := os.ReadFile(name)
			if err != nil {
				t.Fatal(err)
			}
			for line := range strings.Lines(string(source)) {
				if !strings.Contains(line, "iles.Append(") && !strings.Contains(line, "f.Append(") {
					continue
				}
				found = true
				if !strings.Contains(line, "ppend(journalFile, ") {
					t.Errorf("%s: %s", name, strings.TrimSpace(line))
				}
			}
		}
	}
	if !found {
		t.Error("nothing is appended to any file: look at what this test looks for")
	}
}
