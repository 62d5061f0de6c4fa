// Rename changes Go identifiers throughout the repository, and verifies that nothing else changed.
// Run it in the root of a checkout:
//
//	rename apply LIST       renames the declarations in LIST, under every set of build tags
//	rename private LIST     does the same for unexported names, and is fast because it checks only their packages
//	rename check FILE...    verifies that the files differ from HEAD only in comments, layout and local names
//	rename typecheck DIR... type-checks packages with their tests and mutants, without compiling them
//
// The first three commands also rewrite the mutants that quote changed lines. None writes
// anything unless every identifier still refers to the same declaration.
//
// Each line of LIST has the form "KIND DIR OLD NEW", where OLD is Name or Type.Member. KIND is
// normally "name". It must be "alias" for a released name, which then needs a deprecated alias, and
// "field" for a field that an encoder might find by its name, after checking that none does.
package main

import (
	"errors"
	"fmt"
	"go/token"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

func main() {
	commands := map[string]func([]string) error{"apply": applyEverywhere, "private": applyPrivate, "check": check, "typecheck": typecheck}
	if len(os.Args) < 3 || commands[os.Args[1]] == nil {
		fmt.Fprintln(os.Stderr, "usage: rename apply LIST | private LIST | check FILE... | typecheck DIR...")
		os.Exit(2)
	}
	if err := commands[os.Args[1]](os.Args[2:]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	fmt.Println("ok")
}

func applyEverywhere(lists []string) error { return apply(lists, func(string) bool { return true }) }

func applyPrivate(lists []string) error {
	dirs := map[string]bool{}
	for _, list := range lists {
		content, err := os.ReadFile(list)
		if err != nil {
			return err
		}
		for line := range strings.Lines(string(content)) {
			line, _, _ = strings.Cut(line, "#")
			if words := strings.Fields(line); len(words) == 4 {
				if token.IsExported(words[3]) {
					return fmt.Errorf("%s is exported, and requires the command apply", words[3])
				}
				dirs[words[1]] = true
			}
		}
	}
	return apply(lists, func(file string) bool { return dirs[filepath.Dir(file)] })
}

// apply renames declarations in the selected Go files and pages.
func apply(lists []string, selected func(file string) bool) error {
	before, err := load(nil, selected)
	if err != nil {
		return err
	}
	renames, err := readRenames(before, lists)
	if err != nil {
		return err
	}
	changed, err := renames.rewrite(before)
	if err != nil {
		return err
	}
	maps.DeleteFunc(changed, func(file string, _ []byte) bool { return !selected(file) })
	after, err := load(changed, selected)
	if err != nil {
		return err
	}
	if err := compare(before, after, true); err != nil {
		return err
	}
	return writeWithMutants(before, after, changed)
}

func check(files []string) error {
	committed := map[string][]byte{}
	for _, file := range files {
		content, err := exec.Command("git", "show", "HEAD:"+file).Output()
		if err != nil {
			return fmt.Errorf("read %s from HEAD: %w", file, err)
		}
		committed[file] = content
	}
	selected := func(file string) bool { return committed[file] != nil }
	before, err := load(committed, selected)
	if err != nil {
		return err
	}
	after, err := load(nil, selected)
	if err != nil {
		return err
	}
	if err := compare(before, after, false); err != nil {
		return err
	}
	return writeWithMutants(before, after, map[string][]byte{})
}

func typecheck(dirs []string) error {
	t, err := load(nil, func(file string) bool { return slices.Contains(dirs, filepath.Dir(file)) })
	if err != nil {
		return err
	}
	if len(t.errs) > 0 {
		return errors.Join(t.errs...)
	}
	return checkMutants(t)
}

// writeWithMutants writes the changed files, and the lists of mutants ported from before to after.
func writeWithMutants(before, after *tree, changed map[string][]byte) error {
	lists, portErr := portMutants(before, after)
	maps.Copy(changed, lists)
	for file, content := range changed {
		if err := os.WriteFile(file, content, 0o644); err != nil {
			return err
		}
	}
	return portErr
}
