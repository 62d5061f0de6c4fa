package repotest

import (
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
)

// typeChecker type-checks programs from source with all that they import. That finds the errors
// that a build would, in a tenth of the time.
type typeChecker struct {
	files    *token.FileSet
	standard map[string]*types.Package // the standard library, which is the same for every program
}

func newTypeChecker(t *testing.T) *typeChecker {
	t.Setenv("CGO_ENABLED", "0") // go/types does not read C
	return &typeChecker{token.NewFileSet(), map[string]*types.Package{"unsafe": types.Unsafe}}
}

// check type-checks the packages that `go list` finds in a folder by these arguments.
func (c *typeChecker) check(t *testing.T, folder string, packages ...string) error {
	t.Helper()
	root, err := os.Getwd()
	if err != nil {
		return err
	}
	checked := map[string]*types.Package{}
	list := goCommand(t, folder, append([]string{"list", "-deps", "-json=ImportPath,Dir,GoFiles,ImportMap,Standard"}, packages...)...)
	for in := json.NewDecoder(strings.NewReader(list)); ; { // each package comes after those that it imports
		var p struct {
			ImportPath, Dir string
			GoFiles         []string
			ImportMap       map[string]string
			Standard        bool
		}
		if err := in.Decode(&p); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		if c.standard[p.ImportPath] != nil || strings.HasSuffix(p.ImportPath, ".test") { // go test generates the latter
			continue
		}
		if folder, err := filepath.Rel(root, p.Dir); err == nil && filepath.IsLocal(folder) {
			dependOn(folder)
		}
		var syntax []*ast.File
		for _, name := range p.GoFiles {
			file, err := parser.ParseFile(c.files, filepath.Join(p.Dir, name), nil, parser.SkipObjectResolution)
			if err != nil {
				return err
			}
			syntax = append(syntax, file)
		}
		var all []error
		config := types.Config{
			Importer: importerFunc(func(path string) (*types.Package, error) {
				if mapped := p.ImportMap[path]; mapped != "" {
					path = mapped
				}
				for _, known := range []map[string]*types.Package{c.standard, checked} {
					if known[path] != nil {
						return known[path], nil
					}
				}
				return nil, fmt.Errorf("%s is not listed", path)
			}),
			IgnoreFuncBodies: p.Standard,
			Sizes:            types.SizesFor("gc", runtime.GOARCH),
			Error:            func(err error) { all = append(all, err) },
		}
		result, _ := config.Check(p.ImportPath, c.files, syntax, nil)
		if len(all) > 0 {
			return errors.Join(all...)
		}
		if p.Standard {
			c.standard[p.ImportPath] = result
		} else {
			checked[p.ImportPath] = result
		}
	}
}

type importerFunc func(path string) (*types.Package, error)

func (f importerFunc) Import(path string) (*types.Package, error) { return f(path) }
