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
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// Every mutant compiles. `make mutants` would find one that does not, but that is run seldom.
func TestMutantsCompile(t *testing.T) {
	t.Chdir(root)
	tree := listTree(t)
	for _, m := range readMutants(t) {
		text, err := m.Mutate()
		if err != nil {
			continue // see TestMutantsFit
		}
		if err := tree.check(m.File(), text); err != nil {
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
	ImportPath, Dir, Export string
	GoFiles, CgoFiles       []string
}

func listTree(t *testing.T) *sourceTree {
	t.Helper()
	tree := &sourceTree{files: token.NewFileSet(), parsed: make(map[string]*ast.File), packages: make(map[string]listed)}
	exports := make(map[string]string)
	for _, module := range []string{".", "node/etcdraft"} {
		cmd := exec.Command("go", "list", "-tags", "pkcs11", "-export", "-deps", "-json=ImportPath,Dir,Export,GoFiles,CgoFiles", "./...")
		cmd.Dir, cmd.Stderr = module, os.Stderr
		out, err := cmd.Output()
		if err != nil {
			t.Fatal(err)
		}
		for in := json.NewDecoder(strings.NewReader(string(out))); ; {
			var p listed
			if err := in.Decode(&p); err == io.EOF {
				break
			} else if err != nil {
				t.Fatal(err)
			}
			if exports[p.ImportPath] == "" {
				tree.packages[p.Dir], exports[p.ImportPath] = p, p.Export
			}
		}
	}
	tree.importer = importer.ForCompiler(tree.files, "gc", func(path string) (io.ReadCloser, error) { return os.Open(exports[path]) })
	return tree
}

// check type-checks the package of a file, with another text in that file's place.
func (s *sourceTree) check(file, text string) error {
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
		syntax = append(syntax, s.parsed[other])
	}
	if !there {
		return fmt.Errorf("%s is not in a build with the tag pkcs11", file)
	}
	var all []error
	config := types.Config{Importer: s.importer, FakeImportC: true, Error: func(err error) { all = append(all, err) }}
	_, _ = config.Check(p.ImportPath, s.files, syntax, nil)
	return errors.Join(all...)
}
