package main

import (
	"cmp"
	"fmt"
	"go/ast"
	"go/build"
	"go/parser"
	"go/token"
	"go/types"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"golang.org/x/tools/go/packages"
)

const module = "github.com/keycustodian/keycustodian/"

// buildConfigs together select every Go file of the repository.
var buildConfigs = []struct{ goos, tags string }{
	{"linux", ""},
	{"linux", "faults rig pkcs11 race seeded goexperiment.runtimesecret"},
	{"darwin", ""},
	{"windows", ""},
}

// A tree is one version of the repository, type-checked under all build configurations.
type tree struct {
	fset     *token.FileSet
	overlay  map[string][]byte // replaces the content on disk
	files    map[string]*file  // by path, parsed on demand
	checked  map[string]*file  // the selected files, whose function bodies were checked too
	packages []*types.Package
	info     *types.Info
	errs     []error

	implemented []implementation // caches findImplementations
}

// A file is a parsed Go file.
type file struct {
	path     string
	src      []byte
	syntax   *ast.File
	idents   []*ast.Ident
	ordinals map[token.Pos]int    // the index of each identifier in idents
	keys     map[token.Pos]string // see declarationKeys
	loader   *loader              // the build that checked the function bodies
}

// gitFiles lists the files that match a pattern, including those that are not committed yet.
func gitFiles(pattern string) []string {
	out, _ := exec.Command("git", "ls-files", "--cached", "--others", "--exclude-standard", pattern).Output()
	return slices.DeleteFunc(strings.Fields(string(out)), func(path string) bool {
		_, err := os.Stat(path)
		return err != nil || strings.Contains("/"+path, "/testdata/")
	})
}

var goFiles = sync.OnceValue(func() map[string][]string {
	byDir := map[string][]string{}
	for _, path := range gitFiles("*.go") {
		byDir[filepath.Dir(path)] = append(byDir[filepath.Dir(path)], path)
	}
	return byDir
})

// dependencies returns the imported packages that are not ours, from the compiler's export data.
var dependencies = sync.OnceValues(func() (map[string]*types.Package, error) {
	found := map[string]*types.Package{}
	for _, paths := range goFiles() {
		for _, path := range paths {
			syntax, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.ImportsOnly)
			if err != nil {
				return nil, err
			}
			for _, spec := range syntax.Imports {
				if name := strings.Trim(spec.Path.Value, `"`); name != "C" && !strings.HasPrefix(name, module) {
					found[name] = nil
				}
			}
		}
	}
	config := &packages.Config{Mode: packages.NeedName | packages.NeedTypes}
	loaded, err := packages.Load(config, slices.Collect(maps.Keys(found))...)
	for _, p := range loaded {
		if len(p.Errors) == 0 {
			found[p.PkgPath] = p.Types
		}
	}
	return found, err
})

// load type-checks the selected files, and the declarations of everything that they depend on.
func load(overlay map[string][]byte, selected func(path string) bool) (*tree, error) {
	if _, err := dependencies(); err != nil {
		return nil, err
	}
	t := &tree{fset: token.NewFileSet(), overlay: overlay, files: map[string]*file{}, checked: map[string]*file{}}
	t.info = newInfo()
	t.fset.AddFile("dependencies", -1, 1<<30) // keeps our positions apart from those of the dependencies
	pending := func(path string) bool { return selected(path) && t.checked[path] == nil }
	for _, config := range buildConfigs {
		l := &loader{tree: t, context: build.Default, pending: pending, loaded: map[string]*loadedPackage{}}
		l.context.GOOS, l.context.BuildTags, l.context.CgoEnabled = config.goos, strings.Fields(config.tags), true
		var dirs []string
		for _, dir := range slices.Sorted(maps.Keys(goFiles())) {
			if slices.ContainsFunc(goFiles()[dir], func(path string) bool { return pending(path) && l.matches(path) }) {
				dirs = append(dirs, dir)
			}
		}
		// Tests come last, because they may import packages that import the package under test.
		for _, dir := range dirs {
			l.load(dir)
		}
		for _, dir := range dirs {
			l.loadTests(dir)
		}
	}
	return t, nil
}

func newInfo() *types.Info {
	return &types.Info{
		Defs:      map[*ast.Ident]types.Object{},
		Uses:      map[*ast.Ident]types.Object{},
		Types:     map[ast.Expr]types.TypeAndValue{},
		Instances: map[*ast.Ident]types.Instance{},
	}
}

func (t *tree) read(path string) []byte {
	if content := t.overlay[path]; content != nil {
		return content
	}
	content, err := os.ReadFile(path)
	if err != nil {
		t.errs = append(t.errs, err)
	}
	return content
}

func (t *tree) file(path string) *file {
	if t.files[path] == nil {
		f, err := t.parse(path, t.read(path))
		if err != nil {
			t.errs = append(t.errs, err)
		}
		t.files[path] = f
	}
	return t.files[path]
}

func (t *tree) parse(path string, src []byte) (*file, error) {
	syntax, err := parser.ParseFile(t.fset, path, src, parser.ParseComments|parser.SkipObjectResolution)
	f := &file{path: path, src: src, syntax: syntax, ordinals: map[token.Pos]int{}}
	for node := range ast.Preorder(syntax) {
		if ident, ok := node.(*ast.Ident); ok {
			f.ordinals[ident.Pos()] = len(f.idents)
			f.idents = append(f.idents, ident)
		}
	}
	return f, err
}

// declaration returns the file and the position of the identifier that declares object. The file
// is nil if the object is not ours. An embedded field counts as declared by the name of its type.
func (t *tree) declaration(object types.Object) (*file, token.Pos) {
	if object == nil || object.Pkg() == nil || !strings.HasPrefix(object.Pkg().Path(), module) {
		return nil, token.NoPos
	}
	f := t.files[t.fset.Position(object.Pos()).Filename]
	if f == nil {
		return nil, token.NoPos
	}
	if field, ok := object.(*types.Var); ok && field.Embedded() {
		return t.declaration(t.info.Uses[f.idents[f.ordinals[field.Pos()]]])
	}
	return f, object.Pos()
}

// object returns what an identifier refers to or declares.
func object(info *types.Info, ident *ast.Ident) types.Object {
	return cmp.Or(info.Uses[ident], info.Defs[ident])
}

// A loader type-checks packages under one build configuration.
type loader struct {
	tree    *tree
	context build.Context
	pending func(path string) bool    // reports whether the file's function bodies still need a check
	loaded  map[string]*loadedPackage // by directory
}

type loadedPackage struct {
	types   *types.Package
	checker *types.Checker
	paths   []string // of the files that are not tests
}

func (l *loader) matches(path string) bool {
	ok, _ := l.context.MatchFile(filepath.Split(path))
	return ok
}

// Import implements [types.Importer].
func (l *loader) Import(path string) (*types.Package, error) {
	if dir, ok := strings.CutPrefix(path, module); ok {
		return l.load(dir).types, nil
	}
	if found, _ := dependencies(); found[path] != nil {
		return found[path], nil
	}
	return nil, fmt.Errorf("%s is not a dependency of the main module", path)
}

func (l *loader) load(dir string) *loadedPackage {
	if l.loaded[dir] == nil {
		var paths []string
		for _, path := range goFiles()[dir] {
			if !strings.HasSuffix(path, "_test.go") && l.matches(path) {
				paths = append(paths, path)
			}
		}
		l.loaded[dir] = l.newPackage(module+dir, paths)
	}
	return l.loaded[dir]
}

func (l *loader) loadTests(dir string) {
	var internal, external []string
	for _, path := range goFiles()[dir] {
		switch {
		case !strings.HasSuffix(path, "_test.go") || !l.matches(path):
		case strings.HasSuffix(l.tree.file(path).syntax.Name.Name, "_test"):
			external = append(external, path)
		default:
			internal = append(internal, path)
		}
	}
	if slices.ContainsFunc(slices.Concat(internal, external), l.pending) {
		l.check(l.loaded[dir], internal)
		l.newPackage(module+dir+"_test", external)
	}
}

func (l *loader) newPackage(importPath string, paths []string) *loadedPackage {
	t := l.tree
	config := &types.Config{Importer: l, FakeImportC: true, Error: func(err error) {
		// The dependencies are compiled for Linux, and files without bodies have unused imports.
		f := t.files[errorFile(err)]
		if f != nil && imports(f.syntax, "runtime/secret") {
			return // that package exists only in builds with an experiment
		}
		if l.context.GOOS == "linux" && ((f != nil && f.loader == l) || !err.(types.Error).Soft) {
			t.errs = append(t.errs, err)
		}
	}}
	p := &loadedPackage{types: types.NewPackage(importPath, ""), paths: paths}
	p.checker = types.NewChecker(config, t.fset, p.types, t.info)
	t.packages = append(t.packages, p.types)
	l.check(p, paths)
	return p
}

// check adds files to a package.
func (l *loader) check(p *loadedPackage, paths []string) {
	var all []*ast.File
	for _, path := range paths {
		f := l.tree.file(path)
		if l.pending(path) {
			l.tree.checked[path], f.loader = f, l
			all = append(all, f.syntax)
		} else {
			all = append(all, withoutBodies(f.syntax))
		}
	}
	_ = p.checker.Files(all) // errors go to Config.Error
}

func withoutBodies(syntax *ast.File) *ast.File {
	short := *syntax
	short.Decls = slices.Clone(syntax.Decls)
	for i, decl := range short.Decls {
		if f, ok := decl.(*ast.FuncDecl); ok {
			short.Decls[i] = &ast.FuncDecl{Recv: f.Recv, Name: f.Name, Type: f.Type}
		}
	}
	return &short
}
