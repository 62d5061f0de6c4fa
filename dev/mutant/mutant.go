// Package mutant supports mutation testing. A mutant is a small patch that removes one safety check (a guard) from
// the product, together with the name of a test that must then fail.
//
// Start with [Read], which loads the mutants from dev/mutant/testdata. [Combine] merges many of them into
// one build. The source tree is never modified: the compiler reads the mutated files through go build's -overlay flag.
package mutant

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// Mutant is one section of a list.
type Mutant struct {
	Name    string // the section's title
	List    string // the name of the section's file, without .md
	Package string // the folder of Test
	Test    string // the test that must fail; the name of a subtest follows a slash

	file     string // its path, which begins with the root of the source tree
	old, new string // whole lines of the file
}

// sectionPattern matches a title, then "Seen by `Test`." or "Seen by `pkg` `Test`.", and then a diff whose first line
// is "--- file".
var sectionPattern = regexp.MustCompile(
	"(?s)^(.+?)\n\n.*Seen by (?:`([^`\n]+)` )?`([^`\n]+)`\\.\n\n```diff\n--- ([^\n]+)\n(.+)```\n")

// Read reads the lists of a source tree, and finds the package of each mutant's test.
func Read(root string) ([]Mutant, error) {
	tests, err := findTests(root)
	if err != nil {
		return nil, err
	}
	paths, err := filepath.Glob(filepath.Join(root, "dev", "mutant", "testdata", "*.md"))
	if err != nil {
		return nil, err
	}
	var all []Mutant
	var problems []error
	for _, path := range paths {
		text, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		for _, text := range strings.Split(string(text), "\n### ")[1:] {
			m, err := parseSection(root, text, tests)
			if err == nil && filepath.Base(path) != m.List+".md" {
				err = fmt.Errorf("it belongs in %s.md", m.List)
			}
			if err != nil {
				title, _, _ := strings.Cut(text, "\n")
				problems = append(problems, fmt.Errorf("%s: %s: %w", path, title, err))
			}
			all = append(all, m)
		}
	}
	if len(all) == 0 {
		return nil, fmt.Errorf("%s has no mutants", root)
	}
	return all, errors.Join(problems...)
}

func parseSection(root, text string, tests testDirs) (Mutant, error) {
	parts := sectionPattern.FindStringSubmatch(text)
	if parts == nil {
		return Mutant{}, errors.New("the section does not have the form of a mutant")
	}
	changed := filepath.Dir(parts[4])
	m := Mutant{
		Name: parts[1], List: strings.ReplaceAll(changed, "/", "-"), Test: parts[3],
		file: filepath.Join(root, parts[4]),
	}
	for line := range strings.Lines(parts[5]) {
		text := line[1:]
		switch line[0] {
		case ' ':
			m.old, m.new = m.old+text, m.new+text
		case '-':
			m.old += text
		case '+':
			m.new += text
		default:
			return m, fmt.Errorf("the line %q of its diff must begin with a space, - or +", line)
		}
	}
	var err error
	m.Package, err = tests.choose(m.TestFunc(), parts[2], changed)
	return m, err
}

// TestFunc returns the name of the mutant's test without its subtest.
func (m Mutant) TestFunc() string {
	name, _, _ := strings.Cut(m.Test, "/")
	return name
}

// Mutate returns the file with the guard taken out. The lines must be in it
// exactly once.
func (m Mutant) Mutate() (string, error) {
	content, err := os.ReadFile(m.file)
	if err != nil {
		return "", err
	}
	if m.old == m.new {
		return "", errors.New("it changes nothing")
	}
	text := "\n" + string(content)
	if n := strings.Count(text, "\n"+m.old); n != 1 {
		return "", fmt.Errorf("the lines to change are %d times in %s: want once", n, m.file)
	}
	return strings.Replace(text, "\n"+m.old, "\n"+m.new, 1)[1:], nil
}

// File returns the path of the file that the mutant changes.
func (m Mutant) File() string { return m.file }

// Overlay writes the file for go build's -overlay into a folder, and returns its path.
func (m Mutant) Overlay(folder string) (string, error) {
	text, err := m.Mutate()
	if err != nil {
		return "", err
	}
	return Overlay(folder, m.file, text)
}

// Overlay makes a compiler read another text instead of a file. It writes the file
// for go build's -overlay into a folder, and returns its path.
func Overlay(folder, file, text string) (string, error) {
	return OverlayAll(folder, map[string]string{file: text})
}

// OverlayAll is Overlay for several files, by path. Files that do not exist are added.
func OverlayAll(folder string, files map[string]string) (string, error) {
	replace := make(map[string]string)
	for file, text := range files {
		original, err := filepath.Abs(file)
		if err != nil {
			return "", err
		}
		changed := filepath.Join(folder, fmt.Sprintf("%d-%s", len(replace), filepath.Base(file)))
		if err := os.WriteFile(changed, []byte(text), 0o600); err != nil {
			return "", err
		}
		replace[original] = changed
	}
	overlay, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	list := filepath.Join(folder, "overlay.json")
	return list, os.WriteFile(list, overlay, 0o600)
}
