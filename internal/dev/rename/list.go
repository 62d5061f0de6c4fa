package main

import (
	"errors"
	"fmt"
	"go/ast"
	"go/token"
	"go/types"
	"os"
	"path"
	"reflect"
	"regexp"
	"strings"

	"golang.org/x/tools/go/types/typeutil"
)

// renames maps the keys of declarations to their new names.
type renames map[string]string

// key returns the name of an object in a list: its directory, and its name after those of the
// declarations around it. It is empty for objects that are not ours.
func (t *tree) key(object types.Object) string {
	f, pos := t.declaration(object)
	if f == nil {
		return ""
	}
	if f.keys == nil {
		f.keys = declarationKeys(f)
	}
	return f.keys[pos]
}

// declarationKeys returns the key of every identifier in a file that might declare something.
func declarationKeys(f *file) map[token.Pos]string {
	keys := map[token.Pos]string{}
	var visit func(root ast.Node, prefix string)
	declare := func(node ast.Node, prefix string, names ...*ast.Ident) {
		visit(node, prefix+names[0].Name+".")
		for _, name := range names {
			keys[name.Pos()] = prefix + name.Name
		}
	}
	visit = func(root ast.Node, prefix string) {
		ast.Inspect(root, func(node ast.Node) bool {
			if node == root {
				return true
			}
			switch node := node.(type) {
			case *ast.Ident:
				keys[node.Pos()] = prefix + node.Name
			case *ast.TypeSpec:
				declare(node, prefix, node.Name)
			case *ast.ValueSpec:
				declare(node, prefix, node.Names...)
			case *ast.Field:
				if node.Names == nil {
					return true
				}
				declare(node, prefix, node.Names...)
			case *ast.FuncDecl:
				receiver := ""
				if node.Recv != nil {
					receiver, _, _ = strings.Cut(strings.TrimPrefix(types.ExprString(node.Recv.List[0].Type), "*"), "[")
					receiver += "."
				}
				declare(node, prefix+receiver, node.Name)
			default:
				return true
			}
			return false
		})
	}
	prefix := path.Dir(f.path) + " "
	if strings.HasSuffix(f.syntax.Name.Name, "_test") {
		prefix = path.Dir(f.path) + "_test "
	}
	visit(f.syntax, prefix)
	return keys
}

// readRenames reads lists, refuses what must not be renamed, and adds the methods that must be
// renamed along with a listed one because of an interface.
func readRenames(t *tree, lists []string) (renames, error) {
	declared := map[string]bool{}
	for _, object := range t.info.Defs {
		declared[t.key(object)] = true
	}
	released, encoded := releasedKeys(t), encodedFields(t)
	all := renames{}
	var errs []error
	for _, list := range lists {
		content, err := os.ReadFile(list)
		errs = append(errs, err)
		for line := range strings.Lines(string(content)) {
			line, _, _ = strings.Cut(line, "#")
			words := strings.Fields(line)
			if len(words) != 4 {
				continue
			}
			kind, key, name := words[0], words[1]+" "+words[2], words[3]
			switch {
			case !declared[key]:
				errs = append(errs, fmt.Errorf("%s is not declared", key))
			case token.IsExported(name) != token.IsExported(lastName(key)):
				errs = append(errs, fmt.Errorf("%s: renaming must not change whether it is exported", key))
			case released[key] != (kind == "alias"):
				errs = append(errs, fmt.Errorf("%s: released is %v, but the kind is %s", key, released[key], kind))
			case encoded[key] && kind != "field":
				errs = append(errs, fmt.Errorf("%s might be encoded under its name", key))
			default:
				all[key] = name
			}
		}
	}
	for grown := true; grown; {
		grown = false
		for _, found := range t.findImplementations() {
			for _, pair := range found.methods {
				for i := range pair {
					from, to := t.key(pair[i]), t.key(pair[1-i])
					// compare reports the pairs that this leaves inconsistent.
					if all[from] != "" && all[to] == "" && to != "" && !released[to] {
						fmt.Printf("%s follows %s\n", to, from)
						all[to], grown = all[from], true
					}
				}
			}
		}
	}
	return all, errors.Join(errs...)
}

func lastName(key string) string { return key[strings.LastIndexAny(key, " .")+1:] }

var apiLine = regexp.MustCompile(`(?m)^\w+ (?:\(\*?)?(\w+)\.(\w+)(?:(?:\.|\) )(\w+))?`)

// releasedKeys returns the keys of the declarations in testdata/api.txt.
func releasedKeys(t *tree) map[string]bool {
	keys := map[string]bool{}
	for _, match := range apiLine.FindAllStringSubmatch(string(t.read("testdata/api.txt")), -1) {
		for _, p := range t.packages {
			if p.Name() != match[1] || strings.Contains(p.Path(), "/internal/") || p.Scope().Lookup(match[2]) == nil {
				continue
			}
			object := p.Scope().Lookup(match[2])
			keys[t.key(object)] = true
			if _, isType := object.(*types.TypeName); !isType {
				continue
			}
			if named, ok := types.Unalias(object.Type()).(*types.Named); ok {
				keys[t.key(named.Obj())] = true
			}
			member, _, _ := types.LookupFieldOrMethod(object.Type(), true, p, match[3])
			keys[t.key(member)] = true
		}
	}
	return keys
}

// encodedFields returns the keys of the exported fields that have no tag to fix their name, and
// that are reachable from a value that is passed to a function as an empty interface or a type
// argument. Such a function might be an encoder or a template.
func encodedFields(t *tree) map[string]bool {
	keys := map[string]bool{}
	type visit struct {
		typ  types.Type
		json bool
	}
	seen := map[visit]bool{}
	var follow func(typ types.Type, json bool)
	follow = func(typ types.Type, json bool) {
		if typ == nil || seen[visit{typ, json}] {
			return
		}
		seen[visit{typ, json}] = true
		switch typ := typ.Underlying().(type) {
		case interface{ Elem() types.Type }:
			follow(typ.Elem(), json)
		case *types.Struct:
			for i := range typ.NumFields() {
				if field, tag := typ.Field(i), reflect.StructTag(typ.Tag(i)); field.Exported() || field.Embedded() {
					if tag == "" || (json && tag.Get("json") == "") {
						keys[t.key(field)] = keys[t.key(field)] || !field.Embedded()
					}
					follow(field.Type(), json)
				}
			}
		}
	}
	harmless := regexp.MustCompile(`^(fmt|log|testing|errors|slices|maps|cmp|sync|context|container|iter)\b`)
	for _, f := range t.checked {
		for node := range ast.Preorder(f.syntax) {
			call, ok := node.(*ast.CallExpr)
			if !ok || strings.HasSuffix(f.path, "_test.go") {
				continue
			}
			callee, ok := typeutil.Callee(t.info, call).(*types.Func)
			if !ok || callee.Pkg() == nil || harmless.MatchString(callee.Pkg().Path()) {
				continue
			}
			json := strings.Contains(strings.ToLower(callee.FullName()), "json")
			params := callee.Signature().Params()
			for i, arg := range call.Args {
				if param, ok := params.At(min(i, params.Len()-1)).Type().Underlying().(*types.Interface); ok && param.Empty() {
					follow(t.info.TypeOf(arg), json)
				}
			}
		}
	}
	for ident, instance := range t.info.Instances {
		if generic := t.info.Uses[ident]; t.key(generic) != "" && generic.Exported() {
			for argument := range instance.TypeArgs.Types() {
				follow(argument, false)
			}
		}
	}
	return keys
}
