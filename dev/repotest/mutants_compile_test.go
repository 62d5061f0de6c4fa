package repotest

import (
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/mutant"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// Every mutant compiles. `make mutants` would find one that does not, but that is run seldom.
func TestMutantsCompile(t *testing.T) {
	testtier.Programs(t, "gcc", "pkg-config")
	t.Chdir(root)
	tree := listTree(t)
	mutants := readMutants(t)
	_, inOneBody, err := mutant.Combine(mutants)
	if err != nil {
		t.Fatal(err)
	}
	for i, m := range mutants {
		text, err := m.Mutate()
		if err != nil {
			continue // see TestMutantsFit
		}
		if err := tree.check(m.File(), text, inOneBody[i]); err != nil {
			t.Errorf("%s: %v", m.Name, err)
		}
	}
}

// sourceTree type-checks single packages of this module against the compiled form of all others.
type sourceTree struct {
	files    *token.FileSet
	parsed   map[string]*ast.File // by path
	packages map[string]listed    // by folder
	importer types.Importer
}

// listed is a package as go list describes it.
type listed struct {
	ImportPath, Dir, Export    string
	GoFiles, CgoFiles, Imports []string
}

func listTree(t *testing.T) *sourceTree {
	t.Helper()
	tree := &sourceTree{files: token.NewFileSet(), parsed: make(map[string]*ast.File), packages: make(map[string]listed)}
	exports := make(map[string]string)
	list := func(folder string, args ...string) (packages []listed) {
		out := goCommand(t, folder, append([]string{"list", "-json=ImportPath,Dir,Export,GoFiles,CgoFiles,Imports"}, args...)...)
		for in := json.NewDecoder(strings.NewReader(out)); in.More(); {
			var p listed
			if err := in.Decode(&p); err != nil {
				t.Fatal(err)
			}
			if exports[p.ImportPath] == "" {
				tree.packages[p.Dir], exports[p.ImportPath] = p, p.Export
			}
			packages = append(packages, p)
		}
		return packages
	}
	list(".", "-tags", "pkcs11", "-export", "-deps", "./...")
	// Only what is missing is compiled in ownModule, which would compile all of ours once more.
	missing := slices.DeleteFunc(list(ownModule, ".")[0].Imports, func(path string) bool { return exports[path] != "" })
	list(ownModule, append([]string{"-export"}, missing...)...)
	tree.importer = importer.ForCompiler(tree.files, "gc", func(path string) (io.ReadCloser, error) { return os.Open(exports[path]) })
	return tree
}

// check type-checks the package of a file, with another text in that file's place. If the text differs only in
// the body of a function, then only the declarations of the other files are checked.
func (s *sourceTree) check(file, text string, inOneBody bool) error {
	path, err := filepath.Abs(file)
	if err != nil {
		return err
	}
	p, ok := s.packages[filepath.Dir(path)]
	if !ok {
		return fmt.Errorf("%s is in no package of a build with the tag pkcs11", file)
	}
	changed, err := parser.ParseFile(s.files, path, text, parser.SkipObjectResolution)
	if err != nil {
		return err
	}
	syntax, there := []*ast.File{changed}, false
	for _, name := range append(p.GoFiles, p.CgoFiles...) {
		other := filepath.Join(p.Dir, name)
		if other == path {
			there = true
			continue
		}
		if s.parsed[other] == nil {
			if s.parsed[other], err = parser.ParseFile(s.files, other, nil, parser.SkipObjectResolution); err != nil {
				return err
			}
		}
		if inOneBody {
			syntax = append(syntax, withoutBodies(s.parsed[other]))
		} else {
			syntax = append(syntax, s.parsed[other])
		}
	}
	if !there {
		return fmt.Errorf("%s is not in a build with the tag pkcs11", file)
	}
	var all []error
	config := types.Config{Importer: s.importer, FakeImportC: true, Error: func(err error) {
		if !inOneBody || s.files.File(err.(types.Error).Pos) == s.files.File(changed.Pos()) { // the others lack bodies, and do not use their imports
			all = append(all, err)
		}
	}}
	_, _ = config.Check(p.ImportPath, s.files, syntax, nil)
	return errors.Join(all...)
}

// withoutBodies returns a copy of a file in which functions have no bodies.
func withoutBodies(file *ast.File) *ast.File {
	short := *file
	short.Decls = slices.Clone(file.Decls)
	for i, d := range short.Decls {
		if function, ok := d.(*ast.FuncDecl); ok {
			short.Decls[i] = &ast.FuncDecl{Recv: function.Recv, Name: function.Name, Type: function.Type}
		}
	}
	return &short
}
