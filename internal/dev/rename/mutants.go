package main

import (
	"cmp"
	"errors"
	"fmt"
	"go/ast"
	"go/format"
	"go/token"
	"go/types"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// mutantSection matches a section of a list in internal/dev/mutant/testdata: its title, the file
// that it changes, and the lines of the diff.
var mutantSection = regexp.MustCompile("(?s)\n### ([^\n]+)\n.*?\n```diff\n--- ([^\n]+)\n(.*?\n)```")

// editMutants calls update for each mutant of a checked file, with the mutated source and the diff.
// It returns the new content of the lists in which update returned a different diff.
func editMutants(t *tree, update func(f *file, mutated, diff string) (string, error)) (map[string][]byte, error) {
	lists, _ := filepath.Glob("internal/dev/mutant/testdata/*.md")
	changed := map[string][]byte{}
	var errs []error
	for _, list := range lists {
		content, err := os.ReadFile(list)
		errs = append(errs, err)
		var edits []edit
		for _, at := range mutantSection.FindAllSubmatchIndex(content, -1) {
			title, name, diff := content[at[2]:at[3]], string(content[at[4]:at[5]]), string(content[at[6]:at[7]])
			if t.checked[name] == nil {
				continue
			}
			updated := diff
			mutated, err := mutate(t.checked[name].src, diff)
			if err == nil {
				updated, err = update(t.checked[name], mutated, diff)
			}
			if err != nil {
				errs = append(errs, fmt.Errorf("%s: mutant %q of %s: %w", list, title, name, err))
			} else if updated != diff {
				edits = append(edits, edit{at[6], at[7], updated})
			}
		}
		if len(edits) > 0 {
			changed[list] = applyEdits(content, edits)
		}
	}
	return changed, errors.Join(errs...)
}

func mutate(src []byte, diff string) (string, error) {
	old, now := "\n", "\n"
	for line := range strings.Lines(diff) {
		if line[0] != '+' {
			old += line[1:]
		}
		if line[0] != '-' {
			now += line[1:]
		}
	}
	if n := strings.Count(string(src), old); n != 1 {
		return "", fmt.Errorf("its lines occur %d times, want once", n)
	}
	return strings.Replace(string(src), old, now, 1), nil
}

func checkMutants(t *tree) error {
	_, err := editMutants(t, func(f *file, mutated, diff string) (string, error) {
		_, _, err := t.checkMutated(f, mutated)
		return diff, err
	})
	return err
}

// checkMutated type-checks the package of f with the mutated source in the place of f.
func (t *tree) checkMutated(f *file, mutated string) (*file, *types.Info, error) {
	const name = "mutant.go"
	changed, err := t.parse(name, []byte(mutated))
	if err != nil {
		return nil, nil, err
	}
	all := []*ast.File{changed.syntax}
	for _, other := range f.loader.loaded[path.Dir(f.path)].paths {
		if other != f.path {
			all = append(all, withoutBodies(t.files[other].syntax))
		}
	}
	var errs []error
	config := types.Config{Importer: f.loader, FakeImportC: true, Error: func(err error) {
		if errorFile(err) == name {
			errs = append(errs, err)
		}
	}}
	info := newInfo()
	_, _ = config.Check(module+path.Dir(f.path), t.fset, all, info)
	return changed, info, errors.Join(errs...)
}

// portMutants returns the lists of mutants, rewritten so that each mutant makes the same change
// to after as it made to before. The files of both trees must have corresponding tokens.
func portMutants(before, after *tree) (map[string][]byte, error) {
	return editMutants(before, func(f *file, mutated, diff string) (string, error) {
		target := after.file(f.path)
		ported, err := format.Source([]byte(portMutant(before, after, f, mutated)))
		if err != nil {
			return "", err
		}
		sameTokens := func(a, b lexeme) bool { return a.text == b.text }
		if same, err := mutate(target.src, diff); err == nil && slices.EqualFunc(scan([]byte(same)), scan(ported), sameTokens) {
			return diff, nil
		}
		return lineDiff(string(target.src), string(ported)), nil
	})
}

var lineComment = regexp.MustCompile(`(?m)^[ \t]*//.*\n| +// [^"\n]*$`)

// portMutant returns the new version of f with the tokens replaced that the mutant replaces.
func portMutant(before, after *tree, f *file, mutated string) string {
	target := after.file(f.path)
	old, mutant, now := scan(f.src), scan([]byte(mutated)), scan(target.src)
	start, end, mutantEnd := 0, len(old), len(mutant)
	for start < min(end, mutantEnd)-1 && old[start].text == mutant[start].text {
		start++
	}
	for min(end, mutantEnd) > start && old[end-1].text == mutant[mutantEnd-1].text {
		end, mutantEnd = end-1, mutantEnd-1
	}

	// gap returns the text before mutant[i]. If the mutant left the text before one of the given
	// original tokens unchanged, it returns the new version of that, which has the new comments.
	gap := func(i int, originals ...int) string {
		text := mutated[mutant[i-1].end:mutant[i].start]
		for _, j := range originals {
			if text == string(f.src[old[j-1].end:old[j].start]) {
				return string(target.src[now[j-1].end:now[j].start])
			}
		}
		return lineComment.ReplaceAllString(text, "")
	}
	changed, info, _ := before.checkMutated(f, mutated)
	identAt := map[int]*ast.Ident{}
	for _, ident := range changed.idents {
		identAt[before.fset.Position(ident.Pos()).Offset] = ident
	}
	newName := func(ident *ast.Ident) string {
		declared := object(info, ident)
		if other, pos := before.declaration(declared); other != nil {
			return after.file(other.path).idents[other.ordinals[pos]].Name
		}
		if declared == nil || declared.Pkg() == nil || !strings.HasPrefix(declared.Pkg().Path(), module) {
			return ident.Name
		}
		// The declaration is in the mutated file: before, after or among the replaced tokens.
		offset := before.fset.Position(declared.Pos()).Offset
		i, _ := slices.BinarySearchFunc(mutant, offset+1, func(l lexeme, offset int) int { return cmp.Compare(l.end, offset) })
		switch j := slices.IndexFunc(old[start:end], func(l lexeme) bool { return l.text == ident.Name }); {
		case mutant[i].text != ident.Name: // an imported package
			return ident.Name
		case i < start:
			return now[i].text
		case i >= mutantEnd:
			return now[i-mutantEnd+end].text
		case j >= 0:
			return now[start+j].text
		}
		return ident.Name
	}

	out := string(target.src[:now[start-1].end])
	for i := start; i < mutantEnd; i++ {
		if i == start && start < end {
			out += gap(i, start)
		} else {
			out += gap(i)
		}
		if mutant[i].kind == token.IDENT {
			out += newName(identAt[mutant[i].start])
		} else {
			out += mutated[mutant[i].start:mutant[i].end]
		}
	}
	if start == mutantEnd {
		return out + gap(mutantEnd, end, start) + string(target.src[now[end].start:])
	}
	return out + gap(mutantEnd, end) + string(target.src[now[end].start:])
}

// lineDiff returns a diff from old to now, with enough context to match old only once.
func lineDiff(old, now string) string {
	a, b := strings.SplitAfter(old, "\n"), strings.SplitAfter(now, "\n")
	start, end, nowEnd := 0, len(a), len(b)
	for start < min(end, nowEnd) && a[start] == b[start] {
		start++
	}
	for min(end, nowEnd) > start && a[end-1] == b[nowEnd-1] {
		end, nowEnd = end-1, nowEnd-1
	}
	first, last := start, end
	for first == last || strings.Count(old, "\n"+strings.Join(a[first:last], "")) != 1 {
		if last-end < start-first && last < len(a)-1 {
			last++
		} else {
			first--
		}
	}
	var diff strings.Builder
	for i, lines := range [][]string{a[first:start], a[start:end], b[start:nowEnd], a[end:last]} {
		for _, line := range lines {
			diff.WriteString(" -+ "[i:i+1] + line)
		}
	}
	return diff.String()
}
