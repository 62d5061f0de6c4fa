package repotest

import (
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"regexp"
	"strings"
	"testing"
)

// The examples for devices without a cluster use only functions, methods, fields, types and constants that
// testdata/api.txt lists.
func TestDeviceExamplesUseOnlyStableNames(t *testing.T) {
	t.Chdir(root)
	set := token.NewFileSet()
	var files []*ast.File
	args := []string{"list", "-export", "-f", "{{.ImportPath}} {{.Export}}"}
	for _, name := range []string{"hsm/example_test.go", "hsm/standalone/example_test.go"} {
		file, err := parser.ParseFile(set, name, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, file)
		for _, spec := range file.Imports {
			args = append(args, strings.Trim(spec.Path.Value, `"`))
		}
	}
	exports := map[string]string{}
	for line := range strings.Lines(goCommand(t, ".", args...)) {
		path, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		exports[path] = file
	}
	lookup := func(path string) (io.ReadCloser, error) { return os.Open(exports[path]) }
	config := types.Config{Importer: importer.ForCompiler(set, "gc", lookup)}
	info := &types.Info{Uses: map[*ast.Ident]types.Object{}}
	for _, file := range files {
		if _, err := config.Check("example", set, []*ast.File{file}, info); err != nil {
			t.Fatal(err)
		}
	}

	stable, checked := read(t, "testdata/api.txt"), map[types.Object]bool{}
	for ident, object := range info.Uses {
		if !isOurs(object) || checked[object] {
			continue
		}
		checked[object] = true
		owner := object.Pkg().Name() + `\.`
		if object.Pkg().Path() == module+"/internal/secret" {
			owner = `hsm\.Secret\) ` // the alias under which its methods are listed
		} else if object.Parent() == nil { // a field or a method
			owner += `\w+(\.|\) )`
		}
		if !regexp.MustCompile(`\n\w+ \(?\*?` + owner + object.Name() + `[ (]`).MatchString(stable) {
			t.Errorf("%v: testdata/api.txt does not list %v", set.Position(ident.Pos()), object)
		}
	}
	if len(checked) < 20 {
		t.Errorf("only %d names were checked", len(checked))
	}
}

// The code in the comment of package hsm is part of an example that runs.
func TestCommentOfHSMQuotesItsExample(t *testing.T) {
	t.Chdir(root)
	file, err := parser.ParseFile(token.NewFileSet(), "hsm/device.go", nil, parser.ParseComments)
	if err != nil {
		t.Fatal(err)
	}
	_, code, found := strings.Cut(file.Doc.Text(), "\n\t")
	if !found || !strings.Contains(read(t, "hsm/example_test.go"), code) {
		t.Errorf("hsm/example_test.go does not have the code from the package comment:\n%s", code)
	}
}
