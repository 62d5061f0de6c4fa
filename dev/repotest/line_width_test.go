package repotest

import (
	"go/scanner"
	"go/token"
	"io/fs"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf8"
)

const (
	maxColumns     = 120
	maxWideColumns = 160 // for tests, generated code and lines with a long string
	minLongString  = 40
	tabColumns     = 4
)

// linesWithLongStrings returns the numbers of the lines that contain all or part of a long string literal.
func linesWithLongStrings(source string) map[int]bool {
	file := token.NewFileSet().AddFile("", -1, len(source))
	var tokens scanner.Scanner
	tokens.Init(file, []byte(source), nil, 0)
	lines := map[int]bool{}
	for {
		pos, kind, text := tokens.Scan()
		if kind == token.EOF {
			return lines
		}
		if kind == token.STRING && len(text) >= minLongString {
			for i := range strings.Count(text, "\n") + 1 {
				lines[file.Line(pos)+i] = true
			}
		}
	}
}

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
		source := read(t, path)
		isWideFile := strings.HasSuffix(path, "_test.go") || strings.HasPrefix(source, "// Code generated")
		hasLongString := linesWithLongStrings(source)
		for i, line := range strings.Split(source, "\n") {
			limit := maxColumns
			if isWideFile || hasLongString[i+1] {
				limit = maxWideColumns
			}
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
