package repotest

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"regexp"
	"strings"
	"testing"
)

// Each guarantee links a function to its file, and names a test that detects a mutant.
func TestGuaranteesFitTheCode(t *testing.T) {
	t.Chdir(root)
	page := read(t, "docs/design/guarantees.md")
	find := func(pattern string) [][]string {
		found := regexp.MustCompile(pattern).FindAllStringSubmatch(page, -1)
		if len(found) == 0 {
			t.Errorf("nothing on the page matches %s", pattern)
		}
		return found
	}

	isMutant, detectsMutant := map[string]bool{}, map[string]bool{}
	for _, m := range readMutants(t) {
		isMutant[m.Name], detectsMutant[m.Test] = true, true
	}
	for _, guarantee := range find(`(?m)^## (\d+\. .*)\n(?:[^#\n].*\n|\n)*`) {
		if !codeLink.MatchString(guarantee[0]) || !guardTest.MatchString(guarantee[0]) {
			t.Errorf("the guarantee %q must link to a function, and name its test in parentheses", guarantee[1])
		}
	}
	for _, link := range find(codeLink.String()) {
		if function, file := link[1], link[2]; !declaresFunction(t, file, function) {
			t.Errorf("%s has no function %s", file, function)
		}
	}
	for _, test := range find(guardTest.String()) {
		if !detectsMutant[test[1]] {
			t.Errorf("%s detects no mutant", test[1])
		}
	}
	for _, command := range find(`\$//(\S+)'`) {
		if !isMutant[strings.ReplaceAll(command[1], "_", " ")] {
			t.Errorf("the command names %s, which is no mutant", command[1])
		}
	}

	var tests strings.Builder
	for _, file := range sourceFiles(t, func(name string) bool { return strings.HasSuffix(name, "_test.go") }) {
		tests.WriteString(read(t, file))
	}
	for _, name := range find(`\bTest[A-Z]\w+`) {
		if !strings.Contains(tests.String(), "\nfunc "+name[0]+"(") {
			t.Errorf("there is no test %s", name[0])
		}
	}
}

var (
	codeLink  = regexp.MustCompile("\\[`([^`]+)`\\]\\(\\.\\./\\.\\./([^)]+\\.go)\\)")
	guardTest = regexp.MustCompile("\\(`(Test\\w+)`\\)")
)

// declaresFunction reports whether a file declares a function, or a method that is named as Type.Method.
func declaresFunction(t *testing.T, file, name string) bool {
	t.Helper()
	syntax, err := parser.ParseFile(token.NewFileSet(), file, nil, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	for _, declaration := range syntax.Decls {
		f, ok := declaration.(*ast.FuncDecl)
		if !ok {
			continue
		}
		declared := f.Name.Name
		if f.Recv != nil {
			declared = strings.TrimPrefix(types.ExprString(f.Recv.List[0].Type), "*") + "." + declared
		}
		if declared == name {
			return true
		}
	}
	return false
}
