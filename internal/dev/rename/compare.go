package main

import (
	"errors"
	"fmt"
	"go/scanner"
	"go/token"
	"go/types"
	"maps"
	"slices"
	"strings"
)

// A lexeme is a token with its text and its offsets in the file.
type lexeme struct {
	kind       token.Token
	text       string
	start, end int
}

// scan returns the tokens of src, without comments and without the commas and semicolons that
// depend on where lines are broken.
func scan(src []byte) []lexeme {
	var s scanner.Scanner
	file := token.NewFileSet().AddFile("", -1, len(src))
	s.Init(file, src, nil, 0)
	var all []lexeme
	for {
		pos, kind, text := s.Scan()
		next := lexeme{kind: kind, text: text, start: file.Offset(pos)}
		if text == "" || kind == token.SEMICOLON {
			next.text = kind.String()
		}
		next.end = next.start + len(next.text)
		switch last := len(all) - 1; {
		case kind == token.EOF:
			return append(all, lexeme{kind: kind, start: len(src), end: len(src)})
		case text == "\n":
			next.start, next.end = all[last].end, all[last].end
		case kind == token.RBRACE || kind == token.RPAREN || kind == token.RBRACK:
			if all[last].kind == token.COMMA || all[last].kind == token.SEMICOLON {
				all = all[:last]
			}
		}
		all = append(all, next)
	}
}

// compare verifies that the checked files of two trees have the same tokens and directives, apart
// from the spelling of identifiers, and that each identifier refers to the same declaration. Unless
// global is set, only the names of local variables, constants and types may differ.
func compare(before, after *tree, global bool) error {
	var errs []error
	if len(after.errs) > len(before.errs) {
		known := map[string]bool{}
		for _, err := range before.errs {
			known[errorFile(err)] = true
		}
		errs = slices.DeleteFunc(slices.Clone(after.errs), func(err error) bool { return known[errorFile(err)] })
	}
	paths := slices.Sorted(maps.Keys(before.checked))
	for _, path := range paths {
		errs = append(errs, compareTokens(before.file(path), after.file(path)))
	}
	if err := errors.Join(errs...); err != nil {
		return err
	}
	for _, path := range paths {
		for i, old := range before.file(path).idents {
			ident := after.file(path).idents[i]
			was, is := object(before.info, old), object(after.info, ident)
			at := after.fset.Position(ident.Pos())
			if before.binding(was) != after.binding(is) {
				errs = append(errs, fmt.Errorf("%v: %s (was %s) now refers to another declaration", at, ident, old))
			} else if !global && old.Name != ident.Name && !isLocal(was) {
				errs = append(errs, fmt.Errorf("%v: %s is not a local name, and must stay", at, old))
			}
		}
	}
	if global {
		old, now := before.implementations(), after.implementations()
		for _, pair := range slices.Concat(old, now) {
			_, wasTrue := slices.BinarySearch(old, pair)
			if _, isTrue := slices.BinarySearch(now, pair); wasTrue != isTrue {
				errs = append(errs, fmt.Errorf("%s: was %v, is now %v", pair, wasTrue, isTrue))
			}
		}
	}
	return errors.Join(errs...)
}

// errorFile returns the file of a type error. Files of other modules have errors before any change.
func errorFile(err error) string {
	if typeErr, ok := err.(types.Error); ok {
		return typeErr.Fset.Position(typeErr.Pos).Filename
	}
	return ""
}

func compareTokens(before, after *file) error {
	old, now := scan(before.src), scan(after.src)
	for i := range min(len(old), len(now)) {
		if old[i].kind != now[i].kind || (old[i].kind != token.IDENT && old[i].text != now[i].text) {
			line := 1 + strings.Count(string(after.src[:now[i].start]), "\n")
			return fmt.Errorf("%s:%d: the code changed: found %q, want %q", after.path, line, now[i].text, old[i].text)
		}
	}
	if !slices.Equal(directives(before), directives(after)) {
		return fmt.Errorf("%s: the directives changed: want %q", after.path, directives(before))
	}
	return nil
}

// directives returns the comments that tools interpret.
func directives(f *file) (found []string) {
	for _, group := range f.syntax.Comments {
		for _, comment := range group.List {
			first, rest, _ := strings.Cut(comment.Text, " ")
			if strings.HasPrefix(first, "//go:") {
				found = append(found, first+" "+rest)
			} else if strings.HasPrefix(first, "//lint:") {
				found = append(found, first)
			}
		}
	}
	return found
}

// binding identifies the declaration of an object, independently of its name if it is ours.
func (t *tree) binding(object types.Object) string {
	if f, pos := t.declaration(object); f != nil {
		return fmt.Sprint(f.path, "#", f.ordinals[pos])
	}
	if object == nil {
		return ""
	}
	return object.Id()
}

// isLocal reports whether an object is declared in a function, and is no field or method.
func isLocal(object types.Object) bool {
	switch object := object.(type) {
	case nil, *types.Label: // nil is the variable of a type switch
		return true
	case *types.Var:
		return !object.IsField() && object.Kind() != types.PackageVar
	case *types.Const, *types.TypeName:
		return object.Pkg() != nil && object.Parent() != object.Pkg().Scope()
	}
	return false
}
