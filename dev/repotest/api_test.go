package repotest

import (
	"fmt"
	"go/token"
	"go/types"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testpage"
)

// published are the packages for programs that embed a custodian or talk to a cluster.
// testdata/api.txt has one line for each thing that they export. Of the packages that
// nodes (fsm, dkek, transport) and drivers consist of, it has what programs can reach
// from there: see reached.
var published = []string{
	"hsm", "hsm/drivers", "hsm/hsmtest", "hsm/standalone",
	"node", "node/api", "node/client", "node/envelope", "node/etcdraft", "node/nodetest", "node/operator", "node/raftfsm",
}

func TestAPIIsAsNoted(t *testing.T) {
	testpage.RequireListed(t)
	t.Chdir(root)
	const file = "testdata/api.txt"
	now := exported(t)
	if *testpage.Update {
		if err := os.WriteFile(file, []byte(strings.Join(now, "\n")+"\n"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	content, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	noted := strings.Split(strings.TrimSuffix(string(content), "\n"), "\n")
	broken, added := compareAPI(noted, now)
	if len(broken) > 0 {
		t.Errorf("programs that use this may not compile any more:\n%s", strings.Join(broken, "\n"))
	}
	if len(added) > 0 {
		t.Errorf("this is new for programs that use the packages:\n%s", strings.Join(added, "\n"))
	}
	for name := range typesNamed(now) {
		declares := func(line string) bool {
			return strings.HasPrefix(line, "type "+name+" ") || strings.Contains(line, " = "+name+" ")
		}
		if !slices.ContainsFunc(now, declares) {
			t.Errorf("%s is in a signature, but programs cannot use this type: publish an alias of it", name)
		}
	}
	if t.Failed() {
		t.Error("If the change breaks a program that follows the previous release's user docs, add an upgrade step to\n" +
			"CHANGELOG.md. To record an intended change, run make generate")
	}
}

// typesNamed returns the types of package node that the list mentions: these come
// from other packages.
func typesNamed(lines []string) map[string]bool {
	names := map[string]bool{}
	for _, line := range lines {
		if _, types, ok := strings.Cut(line, " "); ok {
			for _, m := range regexp.MustCompile(`[ *(\]]node\.[A-Z]\w*`).FindAllString(types, -1) {
				names[m[1:]] = true
			}
		}
	}
	return names
}

// compareAPI returns what was removed or changed, and what was added. A new method in
// an interface breaks the types that implement it.
func compareAPI(noted, now []string) (broken, added []string) {
	for _, line := range noted {
		// The method set of *T includes the methods of T.
		withValueReceiver := strings.Replace(line, "method (*", "method (", 1)
		if !slices.Contains(now, line) && !slices.Contains(now, withValueReceiver) {
			broken = append(broken, "- "+line)
		}
	}
	for _, line := range now {
		if slices.Contains(noted, line) {
			continue
		}
		method, _ := strings.CutPrefix(line, "method ")
		owner, _, _ := strings.Cut(method, "(")
		if dot := strings.LastIndex(owner, "."); dot > 0 && slices.Contains(noted, "type "+owner[:dot]+" interface") {
			broken = append(broken, "+ "+line)
		} else {
			added = append(added, "+ "+line)
		}
	}
	return broken, added
}

func TestAPIChangesAreTold(t *testing.T) {
	noted := []string{"type a.I interface", "method a.I.M()", "type a.S struct", "field a.S.F int", "method (a.S) M()"}
	for _, c := range []struct {
		now           []string
		broken, added string
	}{
		{noted, "", ""},
		{append(noted[:4:4], "method (*a.S) M()"), "- method (a.S) M()", "+ method (*a.S) M()"},
		{noted[:4], "- method (a.S) M()", ""},
		{append(noted[:5:5], "method (a.S) N()"), "", "+ method (a.S) N()"},
		{append(noted[:5:5], "method a.I.N()"), "+ method a.I.N()", ""},
		{append(noted[:5:5], "type a.J interface", "method a.J.M()"), "", "+ type a.J interface+ method a.J.M()"},
		{[]string{noted[0], noted[1], noted[2], "field a.S.F string", noted[4]}, "- field a.S.F int", "+ field a.S.F string"},
	} {
		broken, added := compareAPI(noted, c.now)
		if strings.Join(broken, "") != c.broken || strings.Join(added, "") != c.added {
			t.Errorf("%q: broken %q, added %q", c.now, broken, added)
		}
	}
}

// exportedOnce is the result of exported, which several tests need.
var exportedOnce []string

// exported lists what the published packages export, and then what programs reach in the others.
func exported(t *testing.T) []string {
	if exportedOnce != nil {
		return exportedOnce
	}
	var lines []string
	var objects []types.Object
	for _, p := range loadPublished(t) {
		for _, name := range p.Scope().Names() {
			if o := p.Scope().Lookup(name); o.Exported() {
				objects = append(objects, o)
			}
		}
	}
	objects = slices.Concat(objects, reached(objects))
	for _, o := range objects {
		lines = append(lines, describe(o)...)
	}
	exportedOnce = lines
	return lines
}

// describe returns one line for an exported thing, and one for each of its fields and methods.
func describe(o types.Object) []string {
	name := o.Pkg().Name() + "." + o.Name()
	switch o := o.(type) {
	case *types.Const:
		typed := " " + write(o.Type())
		if strings.HasPrefix(typed, " untyped ") {
			typed = ""
		}
		return []string{"const " + name + typed + " = " + o.Val().ExactString()}
	case *types.Var:
		return []string{fmt.Sprintf("var %s %s", name, write(o.Type()))}
	case *types.Func:
		return []string{"func " + name + signature(o)}
	}
	named, ok := types.Unalias(o.Type()).(*types.Named)
	if !ok {
		return []string{"type " + name + " = " + write(types.Unalias(o.Type()))}
	}
	kind := ""
	if of := named.Obj(); of != o && !(packageName(of.Pkg()) == o.Pkg().Name() && of.Name() == o.Name()) {
		kind = "= " + write(named) + " "
		if slices.Contains(published, strings.TrimPrefix(of.Pkg().Path(), module+"/")) || !strings.HasPrefix(of.Pkg().Path(), module) {
			return []string{strings.TrimSpace("type " + name + " " + kind)}
		}
	}
	var members []string
	switch under := named.Underlying().(type) {
	case *types.Struct:
		kind += "struct"
		for i := range under.NumFields() {
			if f := under.Field(i); f.Exported() {
				word := "field"
				if f.Embedded() {
					word = "embedded"
				}
				members = append(members, strings.TrimSpace(fmt.Sprintf("%s %s.%s %s %s", word, name, f.Name(), write(f.Type()), under.Tag(i))))
			}
		}
	case *types.Interface:
		kind += "interface"
		for m := range under.Methods() {
			if m.Exported() {
				members = append(members, "method "+name+"."+m.Name()+signature(m))
			}
		}
	default:
		kind += write(under)
	}
	for m := range named.Methods() {
		if m.Exported() {
			receiver := name
			if _, ok := m.Signature().Recv().Type().(*types.Pointer); ok {
				receiver = "*" + name
			}
			members = append(members, "method ("+receiver+") "+m.Name()+signature(m))
		}
	}
	slices.Sort(members)
	return append([]string{"type " + name + " " + kind}, members...)
}

func signature(f *types.Func) string { return strings.TrimPrefix(write(f.Signature()), "func") }

func write(t types.Type) string { return types.TypeString(nameless(t), packageName) }

// packageName returns the name under which programs know a package's types. A
// published package publishes the types of the packages below its folder internal as
// its own, under the same names. Package node does the same with those of node/host.
func packageName(p *types.Package) string {
	if p.Path() == module+"/node/host" {
		return "node"
	}
	if parent, _, below := strings.Cut(p.Path(), "/internal/"); below && slices.Contains(published, strings.TrimPrefix(parent, module+"/")) {
		return path.Base(parent)
	}
	return p.Name()
}

// nameless removes the names of parameters: callers of a function do not write them.
func nameless(t types.Type) types.Type {
	switch t := t.(type) {
	case *types.Pointer:
		return types.NewPointer(nameless(t.Elem()))
	case *types.Slice:
		return types.NewSlice(nameless(t.Elem()))
	case *types.Map:
		return types.NewMap(t.Key(), nameless(t.Elem()))
	case *types.Signature:
		return types.NewSignatureType(nil, nil, nil, namelessAll(t.Params()), namelessAll(t.Results()), t.Variadic())
	}
	return t
}

func namelessAll(tuple *types.Tuple) *types.Tuple {
	var all []*types.Var
	for v := range tuple.Variables() {
		all = append(all, types.NewParam(token.NoPos, nil, "", nameless(v.Type())))
	}
	return types.NewTuple(all...)
}
