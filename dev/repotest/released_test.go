package repotest

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unicode"
)

// Go omits a directory that has a go.mod from the module's zip, which every program that imports a package downloads.
func TestSamplesAreOutsideTheModule(t *testing.T) {
	t.Chdir(root)
	if info, err := os.Lstat("testdata/released/go.mod"); err != nil || !info.Mode().IsRegular() {
		t.Errorf("testdata/released/go.mod must be a regular file, or the module's zip includes the samples: %v", err)
	}
}

// Each format has a row in the table of docs/format.md, for its section or for a part
// of it. The row says which release first wrote the format.
func TestEachFormatHasAVersion(t *testing.T) {
	t.Chdir(root)
	content, err := os.ReadFile("docs/format.md")
	if err != nil {
		t.Fatal(err)
	}
	_, rest, found := strings.Cut(string(content), "\n## Versions\n")
	table, sections, more := strings.Cut(rest, "\n## ")
	if !found || !more {
		t.Fatal("docs/format.md does not begin with its versions")
	}
	for _, section := range strings.Split(sections, "\n## ") {
		title, _, _ := strings.Cut(section, "\n")
		listed := strings.Contains(table, "(#"+anchor(title)+")")
		for _, part := range strings.Split(section, "\n### ")[1:] {
			part, _, _ = strings.Cut(part, "\n")
			listed = listed || strings.Contains(table, "(#"+anchor(part)+")")
		}
		if !listed {
			t.Errorf("%q is not in the table: add its version, and the release that first writes it", title)
		}
	}
	for _, name := range sourceFiles(t, func(name string) bool { return filepath.Base(name) == "DESIGN.md" }) {
		design, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		_, formats, _ := strings.Cut(string(design), "\n## Formats\n")
		for _, section := range strings.Split(formats, "\n### ")[1:] {
			if title, _, _ := strings.Cut(section, "\n"); !strings.Contains(table, name+"#"+anchor(title)+")") {
				t.Errorf("%q of %s is not in the table of docs/format.md", title, name)
			}
		}
	}
	for _, section := range strings.Split(read(t, "fsm/FORMAT.md"), "\n## ")[1:] {
		if title, _, _ := strings.Cut(section, "\n"); !strings.Contains(table, "fsm/FORMAT.md#"+anchor(title)+")") {
			t.Errorf("%q of fsm/FORMAT.md is not in the table of docs/format.md", title)
		}
	}
}

// anchor returns the anchor that a link to a heading names.
func anchor(heading string) string {
	return strings.Map(func(r rune) rune {
		switch {
		case r == ' ':
			return '-'
		case r == '-' || r == '_' || unicode.IsLetter(r) || unicode.IsDigit(r):
			return unicode.ToLower(r)
		}
		return -1
	}, heading)
}
