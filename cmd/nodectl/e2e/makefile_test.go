package e2e

import (
	"bytes"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
)

// The Makefile runs some tests by name. They must exist, also under build tags that no other test
// uses, since go test accepts names of missing tests.
func TestNamedTestsAreThere(t *testing.T) {
	makefile, err := os.ReadFile("../../../Makefile")
	if err != nil {
		t.Fatal(err)
	}
	named := regexp.MustCompile(`-run '\^(Test\w+)\$\$'.* \./cmd/nodectl/e2e(/\w+)?`).FindAllStringSubmatch(string(makefile), -1)
	if !slices.ContainsFunc(named, func(found []string) bool { return found[1] == "TestChaos" }) {
		t.Errorf("make chaos runs nothing: the Makefile names %q", named)
	}
	for _, found := range named {
		files, err := filepath.Glob("." + found[2] + "/*_test.go")
		if err != nil {
			t.Fatal(err)
		}
		if !slices.ContainsFunc(files, func(file string) bool {
			content, err := os.ReadFile(file)
			return err == nil && bytes.Contains(content, []byte("\nfunc "+found[1]+"("))
		}) {
			t.Errorf("the Makefile runs %s, and cmd/nodectl/e2e%s has none", found[1], found[2])
		}
	}
}
