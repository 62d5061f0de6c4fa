package operator_test

import (
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// sources returns the Go files of this package and its parts, by path.
func sources(t *testing.T) map[string]string {
	public, _ := filepath.Glob("*.go")
	parts, _ := filepath.Glob("internal/*/*.go")
	files := map[string]string{}
	for _, path := range append(public, parts...) {
		content, err := os.ReadFile(path)
		must(t, err)
		files[filepath.ToSlash(path)] = string(content)
	}
	return files
}

func TestOnlyThePersonAndTheGateApprove(t *testing.T) {
	for use, want := range map[string]string{
		".SignApproval":        "internal/gate/gate.go internal/verbs/person.go",
		"trust.SignCeremony":   "internal/session/session.go",
		"fsm.DomainApproval":   "internal/gate/request_checks.go internal/session/session.go", // the first verifies the author's
		"verbs.NewInteractive": "operator.go",                                                 // so no step acts as the person
	} {
		var found []string
		for path, source := range sources(t) {
			if strings.Contains(source, use) && !strings.HasSuffix(path, "_test.go") {
				found = append(found, path)
			}
		}
		if slices.Sort(found); strings.Join(found, " ") != want {
			t.Errorf("%s is used in %s, want %s", use, found, want)
		}
	}
}

func TestTheDesignUsesTheNamesOfTheCode(t *testing.T) {
	design, err := os.ReadFile("DESIGN.md")
	must(t, err)
	code := strings.Join(slices.Collect(maps.Values(sources(t))), "")
	code = regexp.MustCompile("//.*").ReplaceAllString(code, "")
	for _, name := range regexp.MustCompile("`(\\w*[A-Z]\\w*)`").FindAllSubmatch(design, -1) {
		if !strings.Contains(code, string(name[1])) {
			t.Errorf("the code has no %s", name[1])
		}
	}
}
