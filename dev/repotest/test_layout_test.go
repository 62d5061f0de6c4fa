package repotest

import (
	"encoding/json"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// If a package has in-package test files, go test compiles another copy of every package that both imports it and is
// imported by its external tests.
func TestTestsCompileFewExtraCopies(t *testing.T) {
	const limit = 60_000
	t.Chdir(root)
	t.Setenv("CGO_ENABLED", "1") // go list then sees all files, and needs no C compiler for that
	list := goCommand(t, ".", "list", "-tags=faults,pkcs11", "-test", "-deps", "-json=ImportPath,ForTest,Dir,GoFiles", "./...")
	total, byTest := 0, map[string]int{}
	for in := json.NewDecoder(strings.NewReader(list)); in.More(); {
		var p struct {
			ImportPath, ForTest, Dir string
			GoFiles                  []string
		}
		if err := in.Decode(&p); err != nil {
			t.Fatal(err)
		}
		name, _, _ := strings.Cut(p.ImportPath, " ")
		if p.ForTest == "" {
			dependOn(p.Dir)
			continue
		}
		if name == p.ForTest || name == p.ForTest+"_test" {
			continue
		}
		for _, file := range p.GoFiles {
			lines := strings.Count(read(t, filepath.Join(p.Dir, file)), "\n")
			total += lines
			byTest[strings.TrimPrefix(p.ForTest, module+"/")] += lines
		}
	}
	for _, name := range slices.Sorted(maps.Keys(byTest)) {
		t.Logf("%6d lines for the tests of %s", byTest[name], name)
	}
	if total > limit {
		t.Errorf("go test compiles %d lines of extra copies, want at most %d: move the external tests that start a "+
			"cluster to an integration directory (see TESTING.md)", total, limit)
	}
}

func TestIntegrationTestsAreNamedAfterTheirPackage(t *testing.T) {
	t.Chdir(root)
	for pattern, parents := range map[string][]string{
		"node/internal/integration/*/*_test.go":      {"node/internal", "node", "hsm"},
		"cmd/nodectl/internal/integration/*_test.go": {"cmd/nodectl/internal"},
	} {
		files, err := filepath.Glob(pattern)
		if err != nil || len(files) == 0 {
			t.Fatalf("no file matches %s: %v", pattern, err)
		}
		for _, file := range files {
			name, _, _ := strings.Cut(filepath.Base(file), "_")
			hasPackage := func(parent string) bool {
				_, err := os.Stat(filepath.Join(parent, name))
				return err == nil
			}
			if name != "main" && !slices.ContainsFunc(parents, hasPackage) {
				t.Errorf("the name of %s must begin with that of the package in %s that it tests", file, parents[0])
			}
		}
	}
}

// A file testhooks.go exports internals to the tests in another directory. The linker omits its functions from the
// programs only if no other code refers to them.
func TestOnlyTestsUseTestHooks(t *testing.T) {
	t.Chdir(root)
	var hooks, others []string
	err := filepath.WalkDir(".", func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.Name() == "testhooks.go":
			hooks = append(hooks, readTestHooks(t, path)...)
		case strings.HasSuffix(path, ".go") && !strings.HasSuffix(path, "_test.go"):
			others = append(others, path)
		}
		return nil
	})
	if err != nil || len(hooks) == 0 {
		t.Fatalf("found no test hook: %v", err)
	}
	for _, path := range others {
		source := read(t, path)
		for _, hook := range hooks {
			if strings.Contains(source, hook) {
				t.Errorf("%s refers to %s, which only tests may use", path, hook)
			}
		}
	}
}

// readTestHooks returns the names of a file's functions. It rejects methods and variables, which the linker may retain.
func readTestHooks(t *testing.T, path string) (names []string) {
	if !slices.Contains(strings.Split(filepath.ToSlash(path), "/"), "internal") {
		t.Errorf("%s adds test hooks to the API of a public package: use export_test.go", path)
	}
	file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	for _, declaration := range file.Decls {
		switch d := declaration.(type) {
		case *ast.FuncDecl:
			names = append(names, d.Name.Name)
			if d.Recv != nil || !strings.HasSuffix(d.Name.Name, "ForTest") {
				t.Errorf("%s: %s must be a function, not a method, and its name must end in ForTest", path, d.Name)
			}
		case *ast.GenDecl:
			if d.Tok == token.VAR {
				t.Errorf("%s must not declare a variable: use a function", path)
			}
		}
	}
	return names
}
