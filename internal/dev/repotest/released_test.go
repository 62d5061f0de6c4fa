package repotest

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"unicode"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// released lists the folders of the versions that later builds must not break, see
// testdata/released/README.md.
func released(t *testing.T) []string {
	t.Helper()
	lists, err := filepath.Glob("testdata/released/*/api.txt")
	if err != nil || len(lists) == 0 {
		t.Fatalf("no released version is recorded: %v", err)
	}
	var folders []string
	for _, list := range lists {
		folders = append(folders, filepath.Dir(list))
	}
	return folders
}

// What a released version exports still exists and has not changed, and types that
// implement one of its interfaces still do.
func TestReleasedAPIIsThere(t *testing.T) {
	t.Chdir(root)
	now := exported(t)
	for _, folder := range released(t) {
		content, err := os.ReadFile(filepath.Join(folder, "api.txt"))
		if err != nil {
			t.Fatal(err)
		}
		if broken, _ := compareAPI(strings.Split(strings.TrimSpace(string(content)), "\n"), now); len(broken) > 0 {
			t.Errorf("programs written against %s may not compile any more:\n%s", filepath.Base(folder), strings.Join(broken, "\n"))
		}
	}
}

// Programs that were written against a released version compile with this one, and run.
func TestReleasedProgramsRun(t *testing.T) {
	testtier.Long(t)
	t.Chdir(root)
	programs, err := filepath.Glob("testdata/released/*/program")
	if err != nil || len(programs) == 0 {
		t.Fatalf("no program of a released version: %v", err)
	}
	for _, folder := range programs {
		dependOn(folder)
		// The directory is outside this module. Given the files instead, go run compiles them with this module.
		files, err := filepath.Glob(folder + "/*.go")
		if err != nil {
			t.Fatal(err)
		}
		if out, err := exec.Command("go", append([]string{"run"}, files...)...).CombinedOutput(); err != nil {
			t.Errorf("%s: %v\n%s", folder, err, out)
		}
	}
}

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
