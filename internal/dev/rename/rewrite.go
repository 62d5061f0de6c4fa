package main

import (
	"bytes"
	"cmp"
	"fmt"
	"go/ast"
	"go/format"
	"path"
	"regexp"
	"slices"
	"strings"
)

// An edit replaces the bytes from start to end.
type edit struct {
	start, end int
	text       string
}

func applyEdits(src []byte, edits []edit) []byte {
	slices.SortFunc(edits, func(a, b edit) int { return a.start - b.start })
	var out []byte
	done := 0
	for _, e := range edits {
		out = append(append(out, src[done:e.start]...), e.text...)
		done = e.end
	}
	return append(out, src[done:]...)
}

// rewrite returns the new content of every Go file and Markdown page that the renames change.
func (r renames) rewrite(t *tree) (map[string][]byte, error) {
	mentions := r.mentions(t)
	changed := map[string][]byte{}
	for name, f := range t.checked {
		offset := t.fset.File(f.syntax.Pos()).Offset
		var edits []edit
		declaredAt := map[int][]string{} // the old and new name of the first declaration on each line
		for _, ident := range f.idents {
			if to := r[t.key(object(t.info, ident))]; to != "" {
				edits = append(edits, edit{offset(ident.Pos()), offset(ident.End()), to})
				if line := t.fset.Position(ident.Pos()).Line; t.info.Defs[ident] != nil && declaredAt[line] == nil {
					declaredAt[line] = []string{"// " + ident.Name + " ", "// " + to + " "}
				}
			}
		}
		for _, group := range f.syntax.Comments {
			for i, comment := range group.List {
				text := mentions.replace(path.Dir(name), comment.Text)
				if names := declaredAt[t.fset.Position(group.End()).Line+1]; i == 0 && names != nil && strings.HasPrefix(text, names[0]) {
					text = names[1] + text[len(names[0]):]
				}
				if text != comment.Text && !imports(f.syntax, "C") {
					edits = append(edits, edit{offset(comment.Pos()), offset(comment.End()), text})
				}
			}
		}
		if len(edits) > 0 {
			formatted, err := format.Source(applyEdits(f.src, edits))
			if err != nil {
				return nil, fmt.Errorf("%s: %w", name, err)
			}
			changed[name] = formatted
		}
	}
	for _, page := range gitFiles("*.md") {
		old := t.read(page)
		if now := []byte(mentions.replace(path.Dir(page), string(old))); !bytes.Equal(old, now) && page != "CHANGELOG.md" {
			changed[page] = now
		}
	}
	return changed, nil
}

func imports(syntax *ast.File, path string) bool {
	return slices.ContainsFunc(syntax.Imports, func(spec *ast.ImportSpec) bool { return spec.Path.Value == `"`+path+`"` })
}

// mentions holds the new name for each way in which prose can refer to a declaration. The scope is
// a directory, or empty for the whole repository. The name is "Name", "pkg.Name" or "Type.Member".
type mentions map[mention]string

type mention struct{ scope, name string }

// mentions returns the ways to refer to a declaration. An ambiguous one keeps the old name.
func (r renames) mentions(t *tree) mentions {
	all := mentions{}
	for _, object := range t.info.Defs {
		key := t.key(object)
		if key == "" || isLocal(object) {
			continue
		}
		dir, name, _ := strings.Cut(key, " ")
		parts := strings.Split(path.Base(dir)+"."+name, ".")
		old := parts[len(parts)-1]
		for _, scope := range []string{"", dir} {
			for _, name := range []string{old, parts[len(parts)-2] + "." + old} {
				to := cmp.Or(r[key], old)
				if known := all[mention{scope, name}]; known != "" && known != to {
					to = old
				}
				all[mention{scope, name}] = to
			}
		}
	}
	return all
}

var (
	dottedName = regexp.MustCompile("[`\\[]?\\b\\w+(\\.\\w+)*[`\\]]?")
	camelCase  = regexp.MustCompile(`[a-z][A-Z]`)
	quotedName = regexp.MustCompile("^(`[A-Z]\\w+`|\\[[A-Z]\\w+\\])$")
)

// replace renames the mentions in a text of the given directory. It leaves a single word alone
// unless the word is clearly code.
func (m mentions) replace(dir, text string) string {
	return dottedName.ReplaceAllStringFunc(text, func(match string) string {
		name := strings.Trim(match, "`[]")
		old := strings.Split(name, ".")
		now := slices.Clone(old)
		for i, part := range old {
			switch {
			case i > 0:
				qualified := old[i-1] + "." + part
				now[i] = cmp.Or(m[mention{dir, qualified}], m[mention{"", qualified}], part)
			case camelCase.MatchString(part):
				now[i] = cmp.Or(m[mention{dir, part}], m[mention{"", part}], part)
			case quotedName.MatchString(match) || (len(old) > 1 && ast.IsExported(part)):
				now[i] = cmp.Or(m[mention{dir, part}], part)
			}
		}
		return strings.Replace(match, name, strings.Join(now, "."), 1)
	})
}
