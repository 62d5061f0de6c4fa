package repotest

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// A test that starts a program by its name, other than go, calls testtier, so that plain go test needs only Go.
// The check follows the names of functions within a package. It does not see a name that is computed.
func TestPlainTestsNeedOnlyGo(t *testing.T) {
	t.Chdir(root)
	tagged := regexp.MustCompile(`(?m)^//go:build (.* )?(faults|pkcs11|rig)\b`)
	sources := map[string][]string{} // by folder
	err := filepath.WalkDir(".", func(path string, entry fs.DirEntry, err error) error {
		if err != nil || path == "." {
			return err
		}
		if entry.IsDir() {
			if _, err := os.Stat(filepath.Join(path, "go.mod")); err == nil || entry.Name() == "testdata" || entry.Name()[0] == '.' {
				return fs.SkipDir
			}
		} else if strings.HasSuffix(path, "_test.go") {
			if source := read(t, path); !tagged.MatchString(source) {
				sources[filepath.Dir(path)] = append(sources[filepath.Dir(path)], source)
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	for folder, files := range sources {
		if slices.ContainsFunc(files, func(source string) bool { return strings.Contains(source, `"os/exec"`) }) {
			for test, program := range unmarkedTests(t, files...) {
				t.Errorf("%s: %s starts %s: call testtier.Programs first", folder, test, program)
			}
		}
	}
}

func TestUnmarkedTestsAreFound(t *testing.T) {
	got := unmarkedTests(t, `package p
		func run(t T, name string) { exec.CommandContext(t.Context(), name) }
		func (u user) must(name string) { run(u.t, name) }
		func python(t T) { testtier.Programs(t, "python3"); exec.Command("python3") }
		func curl() { exec.Command("curl") }
		func TestDirect(t T) { exec.LookPath("ssh") }
		func TestByHelper(t T) { curl() }
		func TestByParameter(t T) { u.must("git") }
		func TestMarked(t T) { testtier.Root(t); curl() }
		func TestMarkedByHelper(t T) { python(t) }
		func TestOwnPrograms(t T) { run(t, "go"); run(t, os.Args[0]); run(t, "nodectl") }`)
	if want := map[string]string{"TestDirect": "ssh", "TestByHelper": "curl", "TestByParameter": "git"}; !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

// ownPrograms may be started by any test.
var ownPrograms = []string{"go", "nodectl", "sealedkv", "age-plugin-keycustodian"}

// unmarkedTests returns a program for each test of a package that starts one and does not call testtier.
// Methods of one name count as one function.
func unmarkedTests(t *testing.T, sources ...string) map[string]string {
	calls, parameters := map[string][]*ast.CallExpr{}, map[*ast.CallExpr][]string{} // by caller; those of a call's caller
	for _, source := range sources {
		file, err := parser.ParseFile(token.NewFileSet(), "", source, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		for _, d := range file.Decls {
			function, ok := d.(*ast.FuncDecl)
			if !ok {
				continue
			}
			caller, names := function.Name.Name, []string(nil)
			if function.Recv != nil {
				caller = "." + caller
			}
			for _, field := range function.Type.Params.List {
				for _, name := range field.Names {
					names = append(names, name.Name)
				}
			}
			for n := range ast.Preorder(function) {
				if call, ok := n.(*ast.CallExpr); ok {
					calls[caller], parameters[call] = append(calls[caller], call), names
				}
			}
		}
	}
	programAt := map[string]int{"exec.Command": 0, "exec.LookPath": 0, "exec.CommandContext": 1} // the argument that names the program
	starts, marked := map[string]string{}, map[string]bool{"testtier": true}
	for known := -1; known < len(programAt)+len(starts)+len(marked); {
		known = len(programAt) + len(starts) + len(marked)
		for caller, list := range calls {
			for _, call := range list {
				callee := calleeName(call)
				if marked[callee] {
					marked[caller] = true
				}
				if program := starts[callee]; program != "" {
					starts[caller] = program
				}
				if at, ok := programAt[callee]; ok && at < len(call.Args) {
					argument := types.ExprString(call.Args[at])
					if i := slices.Index(parameters[call], argument); i >= 0 {
						programAt[caller] = i
					} else if program, err := strconv.Unquote(argument); err == nil && !slices.Contains(ownPrograms, program) {
						starts[caller] = program
					}
				}
			}
		}
	}
	maps.DeleteFunc(starts, func(name, _ string) bool {
		return !strings.HasPrefix(name, "Test") || name == "TestMain" || marked[name]
	})
	return starts
}

// calleeName returns "f" for a function, ".m" for a method, "exec.F" for a function of os/exec, and "testtier" for all of that package.
func calleeName(call *ast.CallExpr) string {
	switch f := call.Fun.(type) {
	case *ast.Ident:
		return f.Name
	case *ast.SelectorExpr:
		switch from, _ := f.X.(*ast.Ident); {
		case from != nil && from.Name == "exec":
			return "exec." + f.Sel.Name
		case from != nil && from.Name == "testtier":
			return "testtier"
		}
		return "." + f.Sel.Name
	}
	return ""
}
