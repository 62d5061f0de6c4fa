package main

import (
	"go/scanner"
	"go/token"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

var (
	notProduct = regexp.MustCompile(`^(\..+|dev|packaging|clients)$|(test|testdata|/e2e|/simulation|_test\.go)$`)
	// namedFile matches a word that names a file of the source tree or of a package: a page, a file in one of the
	// tree's directories, or a path below /usr/share.
	namedFile = regexp.MustCompile(`(?:^|[\s("=])(` +
		`[\w./-]+\.md\b|(?:\./)?(?:docs|examples|docker|packaging|cmd|internal|hsm|fsm|dkek|node)/[\w./-]+\.\w+|/usr/share/[\w./-]+\.\w+)`)
	// resolvable matches the relative paths that usage.ResolveManualPaths in cmd/nodectl replaces with installed ones.
	resolvable = regexp.MustCompile(`^docs/[a-z0-9/-]+\.(md|conf)$`)
)

// productStrings returns the string literals of each Go file of the product.
func productStrings(t *testing.T) map[string][]string {
	t.Helper()
	tree, literals := os.DirFS(root), map[string][]string{}
	err := fs.WalkDir(tree, ".", func(name string, entry fs.DirEntry, err error) error {
		switch excluded := notProduct.MatchString(name); {
		case err != nil:
			return err
		case excluded && entry.IsDir():
			return fs.SkipDir
		case excluded || path.Ext(name) != ".go":
			return nil
		}
		source, err := fs.ReadFile(tree, name)
		var s scanner.Scanner
		s.Init(token.NewFileSet().AddFile(name, -1, len(source)), source, nil, 0)
		for _, kind, literal := s.Scan(); kind != token.EOF; _, kind, literal = s.Scan() {
			if text, err := strconv.Unquote(literal); kind == token.STRING && err == nil {
				literals[name] = append(literals[name], text)
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return literals
}

// A message or help text may name only files that an installed system has.
func TestMessagesNameInstalledFiles(t *testing.T) {
	literals, found := productStrings(t), 0
	for _, b := range builds()[:2] {
		b.dir = t.TempDir()
		all, err := b.contents(noGeneratedFiles, "rpm")
		if err != nil {
			t.Fatal(err)
		}
		for source, texts := range literals {
			for _, match := range namedFile.FindAllStringSubmatch(strings.Join(texts, "\n"), -1) {
				found++
				installed := strings.TrimPrefix(match[1], "/usr/")
				if resolvable.MatchString(installed) {
					installed = b.doc(installed)
				}
				if installed == "report.md" { // an example of an output file
					continue
				}
				if installed == polkitRule && !b.hardware { // its hint also names the package
					continue
				}
				if !slices.ContainsFunc(all, func(f file) bool { return f.path == installed }) {
					t.Errorf("%s names %s, which a user of the package %s cannot find", source, match[1], b.name)
				}
			}
		}
	}
	if found == 0 {
		t.Error("no message names a file")
	}
}

func TestOnlyHardwarePackagesHaveThePolkitRule(t *testing.T) {
	for _, b := range builds()[:2] {
		b.dir = t.TempDir()
		for _, format := range []string{"deb", "rpm"} {
			all, err := b.contents(noGeneratedFiles, format)
			hasRule := slices.ContainsFunc(all, func(f file) bool { return f.path == polkitRule })
			if err != nil || hasRule != b.hardware {
				t.Errorf("the %s of %s has the rule: %v (error %v)", format, b.name, hasRule, err)
			}
		}
	}
}
