package repotest

import (
	"cmp"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const module = "github.com/keycustodian/keycustodian"

// root is the root of the source tree. Tests make it their working directory.
const root = "../.."

// importsFile lists which package may import which other, ours and third-party.
const importsFile = "dev/repotest/testdata/imports.txt"

// devFolder has the tools for development.
const devFolder = "dev/"

// allowedImports reads importsFile.
func allowedImports(t *testing.T) map[string][]string {
	allowed, name := map[string][]string{}, ""
	for line := range strings.Lines(read(t, importsFile)) {
		switch entry := strings.TrimSpace(line); {
		case entry == "" || entry[0] == '#':
		case line[0] == '\t':
			allowed[name] = append(allowed[name], entry)
		default:
			name, allowed[entry] = entry, nil
		}
	}
	return allowed
}

// Each package imports only what importsFile allows it.
func TestArrows(t *testing.T) {
	t.Chdir(root)
	t.Setenv("CGO_ENABLED", "1") // go list then sees all files, and needs no C compiler for that
	allowed := allowedImports(t)
	var all strings.Builder
	for _, tags := range []string{"", "pkcs11"} {
		out, err := exec.Command("go", "list", "-tags", tags, "-f", `{{.ImportPath}} {{join .Imports " "}}`, "./...").Output()
		if err != nil {
			t.Fatalf("go list: %v", err)
		}
		all.Write(out)
	}
	for line := range strings.Lines(all.String()) {
		fields := strings.Fields(line)
		name := strings.TrimPrefix(fields[0], module+"/")
		dependOn(name)
		list, known := allowed[name]
		if !known {
			t.Errorf("package %s is not in %s: add it", name, importsFile)
			continue
		}
		for _, imported := range fields[1:] {
			if !mayImport(imported, list) {
				t.Errorf("%s imports %s, which is not in its list in %s", name, imported, importsFile)
			}
		}
	}
}

// Apart from tests, only packages of test helpers, whose names end in "test", may import the tools for development.
func TestTheProductImportsNoDevelopmentTool(t *testing.T) {
	t.Chdir(root)
	for name, imports := range allowedImports(t) {
		if strings.HasPrefix(name, devFolder) || strings.HasSuffix(name, "test") {
			continue
		}
		for _, imported := range imports {
			if strings.HasPrefix(imported, devFolder) {
				t.Errorf("%s lets %s import %s, which is only for development", importsFile, name, imported)
			}
		}
	}
}

// The packages below internal import only what the table in its README allows.
func TestInternalHasItsLayers(t *testing.T) {
	t.Chdir(root)
	layers, above := map[string][]string{}, []string{}
	for line := range strings.Lines(read(t, "internal/README.md")) {
		if !strings.HasPrefix(line, "| `") {
			continue
		}
		cells := strings.Split(strings.NewReplacer("`", "", ",", "").Replace(line), "|")
		above = append(above, strings.Fields(cells[3])...)
		for folder := range strings.FieldsSeq(cells[1]) {
			above = append(above, "internal/"+folder)
			layers["internal/"+folder] = above
		}
	}
	folderOf := regexp.MustCompile(`^internal/[^/]+`).FindString
	for name, imports := range allowedImports(t) {
		if folderOf(name) == "" || strings.HasPrefix(name, devFolder) {
			continue
		}
		allowed, listed := layers[folderOf(name)]
		if !listed {
			t.Errorf("%s is in no row of internal/README.md", name)
		}
		for _, imported := range imports {
			if !strings.Contains(imported, ".") && !slices.Contains(allowed, cmp.Or(folderOf(imported), imported)) {
				t.Errorf("%s imports %s, which internal/README.md does not allow", name, imported)
			}
		}
	}
}

// dependOn makes go test run a test again when the files of a folder have changed. go
// test notices what a test reads itself, but not what go list reads for the test.
func dependOn(folder string) { os.ReadDir(folder) }

func mayImport(imported string, list []string) bool {
	if first, _, _ := strings.Cut(imported, "/"); !strings.Contains(first, ".") {
		return true // the standard library
	}
	own, ours := strings.CutPrefix(imported, module+"/")
	for _, entry := range list {
		if ours && own == entry || !ours && (imported == entry || strings.HasPrefix(imported, entry+"/")) {
			return true
		}
	}
	return false
}
