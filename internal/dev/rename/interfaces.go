package main

import (
	"fmt"
	"go/ast"
	"go/types"
	"slices"
)

// An implementation is a type that satisfies an interface.
type implementation struct {
	description string
	methods     [][2]types.Object // each method of the interface, and the type's method of that name
}

// methodSet holds the methods of a type or an interface by their [types.Object.Id].
type methodSet struct {
	binding string
	methods map[string]types.Object
	generic bool
}

// findImplementations pairs our types and interfaces with all interfaces that they satisfy,
// including anonymous ones, by which optional methods are found. It compares signatures as text,
// so that it also pairs types that were checked under different build configurations.
func (t *tree) findImplementations() []implementation {
	if t.implemented != nil {
		return t.implemented
	}
	interfaces, byMethod := map[string]methodSet{}, map[string][]methodSet{}
	add := func(binding string, typ types.Type) {
		set := methodSet{binding: binding, methods: map[string]types.Object{}}
		named, ok := typ.(*types.Named)
		set.generic = ok && named.TypeParams().Len() > 0
		isInterface := types.IsInterface(typ)
		if !isInterface {
			typ = types.NewPointer(typ)
		}
		for selection := range types.NewMethodSet(typ).Methods() {
			set.methods[selection.Obj().Id()] = selection.Obj()
			byMethod[selection.Obj().Id()] = append(byMethod[selection.Obj().Id()], set)
		}
		if isInterface {
			interfaces[binding] = set
		}
	}
	for path, f := range t.checked {
		named := map[ast.Node]bool{}
		count := 0
		for node := range ast.Preorder(f.syntax) {
			if spec, ok := node.(*ast.TypeSpec); ok && t.info.Defs[spec.Name] != nil {
				named[spec.Type] = true
				add(t.binding(t.info.Defs[spec.Name]), t.info.Defs[spec.Name].Type())
			} else if literal, ok := node.(*ast.InterfaceType); ok && !named[node] && t.info.TypeOf(literal) != nil {
				count++
				add(fmt.Sprint(path, " interface ", count), t.info.TypeOf(literal))
			}
		}
	}
	add("error", types.Universe.Lookup("error").Type())
	imported, _ := dependencies()
	for path, p := range imported {
		if p == nil {
			continue
		}
		for _, name := range p.Scope().Names() {
			if object, ok := p.Scope().Lookup(name).(*types.TypeName); ok && object.Exported() {
				add(path+"."+object.Name(), object.Type())
			}
		}
	}
	for _, wanted := range interfaces {
		for id := range wanted.methods {
			for _, candidate := range byMethod[id] {
				if methods := candidate.satisfy(wanted); methods != nil {
					t.implemented = append(t.implemented, implementation{candidate.binding + " implements " + wanted.binding, methods})
				}
			}
			break // every implementation has every method, so one is enough
		}
	}
	return t.implemented
}

// satisfy returns the pairs of corresponding methods, or nil if s does not satisfy the interface.
func (s methodSet) satisfy(wanted methodSet) (pairs [][2]types.Object) {
	for id, method := range wanted.methods {
		own := s.methods[id]
		if own == nil || (!s.generic && !wanted.generic && signatureText(own) != signatureText(method)) {
			return nil
		}
		pairs = append(pairs, [2]types.Object{method, own})
	}
	return pairs
}

// signatureText returns the types of a method's parameters and results.
func signatureText(method types.Object) (text string) {
	signature := method.Type().(*types.Signature)
	for _, tuple := range []*types.Tuple{signature.Params(), signature.Results()} {
		for v := range tuple.Variables() {
			text += typeText(v.Type()) + ","
		}
		text += ";"
	}
	return text
}

// typeText describes a type without aliases and parameter names. It is approximate for rare types.
func typeText(typ types.Type) string {
	switch typ := types.Unalias(typ).(type) {
	case *types.Named:
		return typ.Obj().Id()
	case *types.Basic:
		return types.Typ[typ.Kind()].Name()
	case interface{ Elem() types.Type }:
		return fmt.Sprintf("%T %s", typ, typeText(typ.Elem()))
	default:
		return fmt.Sprintf("%T", typ)
	}
}

// implementations returns a sorted description of which types implement which interfaces.
func (t *tree) implementations() (all []string) {
	for _, found := range t.findImplementations() {
		all = append(all, found.description)
	}
	slices.Sort(all)
	return all
}
