package repotest

import (
	"cmp"
	"errors"
	"go/ast"
	"go/build"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// ownModule is the published package that is a module of its own.
const ownModule = "node/etcdraft"

// loadPublished returns the published packages, from the compiler's export data.
func loadPublished(t *testing.T) []*types.Package {
	var ours []string
	for _, name := range published {
		if name != ownModule {
			ours = append(ours, module+"/"+name)
		}
	}
	files := map[string]string{}
	for line := range strings.Lines(goCommand(t, ".", append([]string{"list", "-export", "-deps", "-f", "{{.ImportPath}} {{.Export}}"}, ours...)...)) {
		path, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		files[path] = file
	}
	set := token.NewFileSet()
	compiled := importer.ForCompiler(set, "gc", func(path string) (io.ReadCloser, error) { return os.Open(files[path]) })
	// Export data has only what its package mentions of others, so all of ours are imported.
	loaded := map[string]*types.Package{}
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if folder, ok := strings.CutPrefix(name, module+"/"); ok {
			dependOn(folder)
			p, err := compiled.Import(name)
			if err != nil {
				t.Fatal(err)
			}
			loaded[folder] = p
		}
	}
	var packages []*types.Package
	for _, name := range published {
		if name != ownModule {
			packages = append(packages, loaded[name])
		}
	}
	shareFiles := types.NewPackage(module+"/hsm/keyblob", "keyblob") // the part that its comment promises
	for _, name := range []string{"NewShareKey", "OpenShare"} {
		shareFiles.Scope().Insert(loaded["hsm/keyblob"].Scope().Lookup(name))
	}
	return append(packages, shareFiles, loadOwnModule(t, set, func(path string) (*types.Package, error) {
		if files[path] == "" {
			return nil, fs.ErrNotExist
		}
		return compiled.Import(path)
	}))
}

// loadOwnModule reads the declarations of ownModule from its source. Packages that only its module
// requires are not downloaded or compiled: the list needs only the names of their types.
func loadOwnModule(t *testing.T, set *token.FileSet, compiled importerFunc) *types.Package {
	source, err := build.ImportDir(ownModule, 0)
	if err != nil {
		t.Fatal(err)
	}
	var parsed []*ast.File
	for _, name := range source.GoFiles {
		file, err := parser.ParseFile(set, filepath.Join(ownModule, name), nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		parsed = append(parsed, file)
	}
	config := types.Config{IgnoreFuncBodies: true, Importer: importerFunc(func(path string) (*types.Package, error) {
		p, err := compiled(path)
		if errors.Is(err, fs.ErrNotExist) {
			return namesOnly(path, parsed), nil
		}
		return p, err
	})}
	p, err := config.Check(module+"/"+ownModule, set, parsed, nil)
	if err != nil {
		t.Fatal(err)
	}
	return p
}

// namesOnly returns a package in which each name that the files use of it is an empty type.
func namesOnly(importPath string, files []*ast.File) *types.Package {
	p := types.NewPackage(importPath, path.Base(regexp.MustCompile(`/v\d+$`).ReplaceAllString(importPath, "")))
	for _, file := range files {
		for n := range ast.Preorder(file) {
			if selector, ok := n.(*ast.SelectorExpr); ok && types.ExprString(selector.X) == p.Name() {
				name := types.NewTypeName(token.NoPos, p, selector.Sel.Name, nil)
				types.NewNamed(name, types.NewStruct(nil, nil), nil)
				p.Scope().Insert(name)
			}
		}
	}
	p.MarkComplete()
	return p
}

// entries are what programs are told to use of packages that are not published, although no
// signature leads there.
var entries = map[string][]string{
	module + "/transport": {"Shared", "NewShared", "TCP", "NewMemory"},
}

// reached returns what programs can reach from the published objects in our other packages: the
// entries, each type in a signature or a field, and the constants of these types.
func reached(from []types.Object) []types.Object {
	r := reach{seen: map[types.Object]bool{}, packages: map[*types.Package]bool{}}
	for _, o := range from {
		r.seen[o] = true
		if named, ok := types.Unalias(o.Type()).(*types.Named); ok && isType(o) {
			r.seen[named.Obj()] = true // it is listed under the published name
		}
	}
	for _, o := range from {
		r.members(o)
	}
	slices.SortFunc(r.found, func(a, b types.Object) int {
		return cmp.Or(cmp.Compare(a.Pkg().Path(), b.Pkg().Path()), cmp.Compare(a.Name(), b.Name()))
	})
	return r.found
}

type reach struct {
	seen     map[types.Object]bool
	packages map[*types.Package]bool
	found    []types.Object
}

func isType(o types.Object) bool {
	_, ok := o.(*types.TypeName)
	return ok
}

func isOurs(o types.Object) bool {
	return o.Pkg() != nil && strings.HasPrefix(o.Pkg().Path(), module+"/")
}

func (r *reach) object(o types.Object) {
	if r.seen[o] || !isOurs(o) {
		return
	}
	r.seen[o] = true
	if _, alias := o.Type().(*types.Alias); o.Exported() && !(alias && strings.Contains(o.Pkg().Path(), "/internal/")) {
		r.found = append(r.found, o)
	}
	r.members(o)
	if o.Pkg().Path() == module+"/internal/cause" {
		return // programs cannot name the causes, which change with the advice
	}
	scope := o.Pkg().Scope()
	for _, name := range scope.Names() {
		if c, ok := scope.Lookup(name).(*types.Const); ok && c.Exported() && isType(o) && c.Type() == o.Type() {
			r.object(c)
		}
	}
	if !r.packages[o.Pkg()] {
		r.packages[o.Pkg()] = true
		for _, name := range entries[o.Pkg().Path()] {
			r.object(scope.Lookup(name))
		}
	}
}

// members follows what an object's lines in the list mention.
func (r *reach) members(o types.Object) {
	named, ok := types.Unalias(o.Type()).(*types.Named)
	if !ok || !isType(o) {
		r.follow(o.Type())
		return
	}
	if !isOurs(named.Obj()) {
		return
	}
	r.follow(named.Underlying())
	for m := range named.Methods() {
		if m.Exported() {
			r.follow(m.Type())
		}
	}
}

func (r *reach) follow(t types.Type) {
	switch t := t.(type) {
	case *types.Alias:
		r.object(t.Obj())
		r.follow(t.Rhs())
	case *types.Named:
		r.object(t.Obj())
		for argument := range t.TypeArgs().Types() {
			r.follow(argument)
		}
	case *types.Map:
		r.follow(t.Key())
		r.follow(t.Elem())
	case interface{ Elem() types.Type }:
		r.follow(t.Elem())
	case *types.Signature:
		for _, v := range slices.AppendSeq(slices.Collect(t.Params().Variables()), t.Results().Variables()) {
			r.follow(v.Type())
		}
	case *types.Struct:
		for f := range t.Fields() {
			if f.Exported() || f.Embedded() {
				r.follow(f.Type())
			}
		}
	case *types.Interface:
		for m := range t.Methods() {
			if m.Exported() {
				r.follow(m.Type())
			}
		}
	}
}
