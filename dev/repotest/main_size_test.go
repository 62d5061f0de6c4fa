package repotest

import (
	"path/filepath"
	"strings"
	"testing"
)

func TestMainOnlyWiresCommands(t *testing.T) {
	const limit = 500
	t.Chdir(root)
	files, err := filepath.Glob("cmd/nodectl/*.go")
	if err != nil || len(files) == 0 {
		t.Fatalf("no Go file was found: %v", err)
	}
	lines := 0
	for _, file := range files {
		if !strings.HasSuffix(file, "_test.go") {
			lines += strings.Count(read(t, file), "\n")
		}
	}
	if lines >= limit {
		t.Errorf("cmd/nodectl has %d lines, want under %d: put a command into the package of its noun", lines, limit)
	}
}
