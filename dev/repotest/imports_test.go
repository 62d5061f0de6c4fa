package repotest

import (
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"
)

const module = "github.com/keycustodian/keycustodian"

// root is the root of the source tree. Tests make it their working directory.
const root = "../.."

// devFolder has the tools for development.
const devFolder = "dev/"

// A part is a line of the table of packages in CONTRIBUTING.md. Several parts can share a row.
type part struct {
	row         int
	directories string
}

// readParts returns the part of each directory that the table names.
func readParts(t *testing.T) map[string]part {
	parts := map[string]part{}
	for _, line := range regexp.MustCompile(`(?m)^\| (\d+) \| (.*?) \|`).FindAllStringSubmatch(read(t, "CONTRIBUTING.md"), -1) {
		row, _ := strconv.Atoi(line[1])
		for directory := range strings.SplitSeq(line[2], ", ") {
			parts[strings.Trim(directory, "`")] = part{row, line[2]}
		}
	}
	return parts
}

// partOf returns the part of the longest directory that contains a package.
func partOf(t *testing.T, parts map[string]part, name string) part {
	for directory := name; ; {
		if p, ok := parts[directory]; ok {
			return p
		}
		var ok bool
		if directory, _, ok = strings.CutLast(directory, "/"); !ok {
			t.Fatalf("%s is in no row of the table in CONTRIBUTING.md", name)
		}
	}
}

// ownPackages returns the packages of this module among import paths that are separated by spaces.
func ownPackages(paths string) (names []string) {
	for path := range strings.FieldsSeq(paths) {
		if name, ok := strings.CutPrefix(path, module+"/"); ok {
			names = append(names, name)
		}
	}
	return names
}

// Each package imports only from its own part and from earlier rows, and the daemon depends on no other part of the
// server's row. Packages of test helpers, whose names end in "test", may import any package.
func TestImportsFollowTheRows(t *testing.T) {
	const daemon = "cmd/nodectl/internal/daemon"
	t.Chdir(root)
	t.Setenv("CGO_ENABLED", "1") // go list then sees all files, and needs no C compiler for that
	parts, checkedDaemon := readParts(t), false
	const format = `{{.ImportPath}};{{join .Imports " "}};{{join .Deps " "}}`
	list := goCommand(t, ".", "list", "-f", format, "./...") + goCommand(t, ".", "list", "-tags=faults,pkcs11", "-f", format, "./...")
	for line := range strings.Lines(list) {
		fields := strings.Split(line, ";")
		name, isBelowRoot := strings.CutPrefix(fields[0], module+"/")
		if !isBelowRoot || strings.HasSuffix(name, "test") {
			continue
		}
		dependOn(name)
		own := partOf(t, parts, name)
		for _, imported := range ownPackages(fields[1]) {
			if other := partOf(t, parts, imported); other != own && other.row >= own.row {
				t.Errorf("%s (row %d) must not import %s (row %d): see CONTRIBUTING.md", name, own.row, imported, other.row)
			}
		}
		if name != daemon {
			continue
		}
		checkedDaemon = true
		for _, dependency := range ownPackages(fields[2]) {
			if other, server := partOf(t, parts, dependency), parts["node"]; other != server && other.row == server.row {
				t.Errorf("%s must not depend on %s: see CONTRIBUTING.md", daemon, dependency)
			}
		}
	}
	if !checkedDaemon {
		t.Errorf("%s was not found", daemon)
	}
}

// dependOn makes go test run a test again when the files of a folder have changed. go
// test notices what a test reads itself, but not what go list reads for the test.
func dependOn(folder string) { os.ReadDir(folder) }
