package repotest

import (
	"os"
	"path"
	"regexp"
	"strings"
	"testing"
)

var (
	// quotedPath matches a path that is relative to the root.
	quotedPath = regexp.MustCompile(`^(?:cmd|dkek|docs|fsm|hsm|internal|node|packaging|testdata|transport)/[\w./-]+$`)
	// quotedName matches a Go name in mixed case, with optional qualifiers. The submatch is its last element.
	quotedName = regexp.MustCompile(`^(?:make generate TEST=|(?:\w+\.)*)([A-Z]\w*[a-z]\w*|[a-z]+[A-Z]\w*)$`)
	goWord     = regexp.MustCompile(`\w+`)
)

// CONTRIBUTING.md links to every recipe. The paths that a recipe quotes exist, and its Go names occur in the source.
func TestRecipesMatchTheCode(t *testing.T) {
	t.Chdir(root)
	words := map[string]bool{}
	for _, file := range sourceFiles(t, func(name string) bool { return strings.HasSuffix(name, ".go") }) {
		for _, word := range goWord.FindAllString(read(t, file), -1) {
			words[word] = true
		}
	}
	linked := map[string]bool{}
	for _, l := range linksOf(t, "CONTRIBUTING.md") {
		linked[l.file] = true
	}
	recipes := sourceFiles(t, func(name string) bool { return path.Base(name) == "RECIPES.md" })
	if len(recipes) == 0 {
		t.Fatal("no recipe was found")
	}
	for _, page := range recipes {
		if !linked[page] {
			t.Errorf("CONTRIBUTING.md does not link to %s", page)
		}
		for _, code := range inlineCode.FindAllString(read(t, page), -1) {
			code = strings.Trim(code, "`")
			if _, err := os.Stat(code); err != nil && quotedPath.MatchString(code) {
				t.Errorf("%s names %s, which does not exist", page, code)
			}
			if name := quotedName.FindStringSubmatch(code); name != nil && !words[name[1]] {
				t.Errorf("%s names %s, which is in no Go file", page, code)
			}
		}
	}
}
