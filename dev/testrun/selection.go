package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// test is a top-level test or fuzz target.
type test struct {
	pkg, name string
	dir, file string
}

var testFuncPattern = regexp.MustCompile(`(?m)^func ((?:Test|Fuzz)\w*)\(\w+ \*testing\.[TF]\)`)

// listTests returns the tests that the packages have in a build with these flags of go test.
func listTests(flags, packages []string) ([]test, error) {
	args := []string{"list", "-find", "-json=ImportPath,Dir,TestGoFiles,XTestGoFiles"}
	for _, f := range flags {
		if strings.HasPrefix(f, "-tags=") || strings.HasPrefix(f, "-modfile=") || f == "-race" {
			args = append(args, f)
		}
	}
	cmd := exec.Command("go", append(args, packages...)...)
	cmd.Stderr = os.Stderr
	listed, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("go list: %w", err)
	}
	var tests []test
	for decoder := json.NewDecoder(bytes.NewReader(listed)); decoder.More(); {
		var p struct {
			ImportPath, Dir           string
			TestGoFiles, XTestGoFiles []string
		}
		if err := decoder.Decode(&p); err != nil {
			return nil, err
		}
		for _, file := range slices.Concat(p.TestGoFiles, p.XTestGoFiles) {
			source, err := os.ReadFile(filepath.Join(p.Dir, file))
			if err != nil {
				return nil, err
			}
			for _, match := range testFuncPattern.FindAllSubmatch(source, -1) {
				tests = append(tests, test{p.ImportPath, string(match[1]), p.Dir, file})
			}
		}
	}
	return tests, nil
}

// notPassed returns the tests of the packages that have not passed in a run without a mode.
func notPassed(flags, packages []string, record []result) ([]test, error) {
	tests, err := listTests(flags, packages)
	return excludeByOutcome(tests, record, passed), err
}

// onlyWithTags returns the tests of the packages that a build without flags lacks.
func onlyWithTags(flags, packages []string) ([]test, error) {
	tests, err := listTests(flags, packages)
	if err != nil {
		return nil, err
	}
	plain, err := listTests(nil, packages)
	return slices.DeleteFunc(tests, func(t test) bool { return slices.Contains(plain, t) }), err
}

func excludeByOutcome(tests []test, results []result, outcomes ...outcome) []test {
	done := make(map[[2]string]bool)
	for _, r := range results {
		if r.Mode == "" && slices.Contains(outcomes, r.Outcome) {
			done[[2]string{r.Package, r.Test}] = true
		}
	}
	return slices.DeleteFunc(tests, func(t test) bool { return done[[2]string{t.pkg, t.name}] })
}

// checkAllRan fails if a chosen test has not passed, unless it belongs to a higher tier than the selected one.
func checkAllRan(chosen []test, results []result) error {
	accepted := []outcome{passed, untilRelease}
	if os.Getenv(testtier.Variable) == testtier.Most {
		accepted = append(accepted, untilAll)
	}
	var errs []error
	for _, t := range excludeByOutcome(chosen, results, accepted...) {
		errs = append(errs, fmt.Errorf("%s %s was skipped, so no run includes it", t.pkg, t.name))
	}
	return errors.Join(errs...)
}

// readList returns the tests that a file names. Each line has the folder of a package, and then
// patterns for the names of its test files or its tests. Without patterns it names all tests of the
// package. A pattern that matches nothing is an error. # begins a comment.
func readList(flags []string, file string) ([]test, error) {
	content, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	var rows [][]string
	var packages []string
	for line := range strings.Lines(string(content)) {
		line, _, _ = strings.Cut(line, "#")
		if row := strings.Fields(line); len(row) > 0 {
			rows, packages = append(rows, row), append(packages, "./"+row[0])
		}
	}
	all, err := listTests(flags, packages)
	if err != nil {
		return nil, err
	}
	var chosen []test
	for _, row := range rows {
		dir, err := filepath.Abs(row[0])
		if err != nil {
			return nil, err
		}
		if len(row) == 1 {
			row = append(row, "*")
		}
		for _, pattern := range row[1:] {
			found := slices.DeleteFunc(slices.Clone(all), func(t test) bool {
				return t.dir != dir || !t.matches(pattern)
			})
			if len(found) == 0 {
				return nil, fmt.Errorf("%s: %s has no test that matches %s", file, row[0], pattern)
			}
			chosen = append(chosen, found...)
		}
	}
	return chosen, nil
}

func (t test) matches(pattern string) bool {
	byFile, _ := path.Match(pattern, t.file)
	byName, _ := path.Match(pattern, t.name)
	return byFile || byName
}

// pattern returns the argument of -run. It is the same for all packages, so a test also runs if a
// chosen test of another package has its name.
func pattern(tests []test) string {
	return "^(" + strings.Join(distinct(tests, func(t test) string { return t.name }), "|") + ")$"
}

func packagesOf(tests []test) []string {
	return distinct(tests, func(t test) string { return t.pkg })
}

func distinct(tests []test, field func(test) string) []string {
	var values []string
	for _, t := range tests {
		values = append(values, field(t))
	}
	slices.Sort(values)
	return slices.Compact(values)
}
