package repotest

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"regexp"
	"strconv"
	"strings"
	"testing"
)

// The guide for reviewers links each function to its file, quotes mutants with their tests, and gives the size of
// the functions or files that a subsection or a row of a table links.
func TestReviewGuideFitsTheCode(t *testing.T) {
	t.Chdir(root)
	page := read(t, "docs/design/review-guide.md")
	find := func(pattern string) [][]string {
		found := regexp.MustCompile(pattern).FindAllStringSubmatch(page, -1)
		if len(found) == 0 {
			t.Errorf("nothing in the guide matches %s", pattern)
		}
		return found
	}

	guarantees := regexp.MustCompile(`(?m)^## \d+\. `).FindAllString(read(t, "docs/design/guarantees.md"), -1)
	if len(guarantees) == 0 {
		t.Error("docs/design/guarantees.md has no numbered headings")
	}
	for _, heading := range guarantees {
		find(regexp.QuoteMeta("\n#" + heading))
	}
	// A passage is a whole subsection, or any other line that links to code.
	for _, passage := range find(`(?m)^### .*\n(?:[^#\n].*\n|\n)*|^.*\.go\).*`) {
		checkLinkedCode(t, passage[0])
	}

	testOf := map[string]string{}
	for _, m := range readMutants(t) {
		testOf[m.Name] = m.Test
	}
	for _, quote := range find("\"([^\"]+)\"(?: \\(`([^`]+)`\\))?") {
		if test, ok := testOf[quote[1]]; !ok {
			t.Errorf("there is no mutant %q", quote[1])
		} else if test != quote[2] {
			t.Errorf("the mutant %q is seen by %s, not by %q", quote[1], test, quote[2])
		}
	}
	for _, command := range find(`\$//(\S+)'`) {
		if testOf[strings.ReplaceAll(command[1], "_", " ")] == "" {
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
	codeLink = regexp.MustCompile("\\[(?:`([^`]+)`|[^]]+)\\]\\(\\.\\./\\.\\./([^)]+\\.go)\\)")
	codeSize = regexp.MustCompile(`(?: \||Size: about) ([\d,]+) (?:\||lines)`)
)

// checkLinkedCode compares the size in a passage with what it links. A link's text in backquotes names a function.
func checkLinkedCode(t *testing.T, passage string) {
	t.Helper()
	lines, stated := 0, 0
	for _, link := range codeLink.FindAllStringSubmatch(passage, -1) {
		if function, file := link[1], link[2]; function != "" {
			lines += functionLines(t, file, function)
		} else {
			lines += strings.Count(read(t, file), "\n")
		}
	}
	if size := codeSize.FindStringSubmatch(passage); size != nil {
		stated, _ = strconv.Atoi(strings.ReplaceAll(size[1], ",", ""))
	}
	if max(stated-lines, lines-stated) > lines/5 {
		t.Errorf("the passage %.50q states %d lines, and its code has %d", passage, stated, lines)
	}
}

// functionLines returns the length of a function, or of a method that is named as Type.Method.
func functionLines(t *testing.T, file, name string) int {
	t.Helper()
	set := token.NewFileSet()
	syntax, err := parser.ParseFile(set, file, nil, parser.SkipObjectResolution)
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
			return set.Position(f.End()).Line - set.Position(f.Pos()).Line + 1
		}
	}
	t.Errorf("%s has no function %s", file, name)
	return 0
}
