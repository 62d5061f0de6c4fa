package repotest

import (
	"io/fs"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"unicode/utf8"
)

const (
	maxColumns       = 160
	maxNarrowColumns = 120 // in narrowDirs, except for tests
	tabColumns       = 4
)

// narrowDirs matches the files of the security core and of node/operator.
var narrowDirs = regexp.MustCompile(`^(internal/secret|dkek|transport|fsm|node/operator|` +
	`node/internal/(local|replog|share|approval|ceremony|keys|device|recovery|members))/`)

// No line of Go is wider than its limit. Files in testdata are left as they were recorded.
func TestLinesAreNotTooWide(t *testing.T) {
	t.Chdir(root)
	files := 0
	err := filepath.WalkDir(".", func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && (entry.Name() == "testdata" || path != "." && strings.HasPrefix(entry.Name(), ".")):
			return fs.SkipDir
		case entry.IsDir() || !strings.HasSuffix(path, ".go"):
			return nil
		}
		files++
		limit := maxColumns
		if narrowDirs.MatchString(filepath.ToSlash(path)) && !strings.HasSuffix(path, "_test.go") {
			limit = maxNarrowColumns
		}
		for i, line := range strings.Split(read(t, path), "\n") {
			if columns := utf8.RuneCountInString(line) + (tabColumns-1)*strings.Count(line, "\t"); columns > limit {
				t.Errorf("%s:%d has %d columns, and %d are allowed (a tab counts %d): break the line",
					path, i+1, columns, limit, tabColumns)
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if files == 0 {
		t.Error("no Go file was found")
	}
}
