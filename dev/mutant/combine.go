package mutant

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// EnvVar is the environment variable that chooses a mutant in a program of [Combine]: its value
// is the mutant's number in the list. Without it no guard is taken out.
const EnvVar = "KEYCUSTODIAN_MUTANT"

// Combine returns source files that contain many mutants at once, by path, so that one program
// can be each of them. A function that mutants change calls the variant that Variable chooses.
// combined has the numbers of these mutants in the list; the others change more than one function
// body, and need a program of their own.
func Combine(list []Mutant) (files map[string]string, combined map[int]bool, err error) {
	byFile := make(map[string][]int)
	for i, m := range list {
		byFile[m.file] = append(byFile[m.file], i)
	}
	files, combined = make(map[string]string), make(map[int]bool)
	for path, numbers := range byFile {
		source, err := os.ReadFile(path)
		if err != nil {
			return nil, nil, err
		}
		original, err := parse(string(source))
		if err != nil {
			return nil, nil, err
		}
		variants := make(map[string][]variant) // by function
		for _, i := range numbers {
			text, err := list[i].Mutate()
			if err != nil {
				return nil, nil, err
			}
			if name, v, ok := original.changedFunction(text); ok {
				variants[name] = append(variants[name], variant{strconv.Itoa(i), v})
				combined[i] = true
			}
		}
		if len(variants) > 0 {
			files[path] = original.withVariants(variants)
			files[filepath.Join(filepath.Dir(path), "zz_mutant.go")] = fmt.Sprintf(
				"package %s\n\nimport mutantOS \"os\"\n\nvar chosenMutant = mutantOS.Getenv(%q)\n",
				original.syntax.Name, EnvVar)
		}
	}
	return files, combined, nil
}

// variant is a function declaration with a guard taken out.
type variant struct {
	number string
	source function
}

// file is a Go file with its function declarations by receiver and name.
type file struct {
	text      string
	syntax    *ast.File
	functions map[string]function
}

type function struct {
	text        string // of the file
	declaration *ast.FuncDecl
}

func parse(text string) (*file, error) {
	syntax, err := parser.ParseFile(token.NewFileSet(), "", text, parser.SkipObjectResolution)
	if err != nil {
		return nil, err
	}
	f := &file{text, syntax, make(map[string]function)}
	for _, d := range syntax.Decls {
		if d, ok := d.(*ast.FuncDecl); ok && d.Body != nil && d.Name.Name != "init" {
			name := d.Name.Name
			if d.Recv != nil {
				name = f.sourceOf(d.Recv.List[0].Type) + "." + name
			}
			f.functions[name] = function{text, d}
		}
	}
	return f, nil
}

// sourceOf returns the source of a node. A file that is parsed alone begins at position 1.
func (f *file) sourceOf(n ast.Node) string { return f.text[n.Pos()-1 : n.End()-1] }

func (f function) sourceOf(n ast.Node) string { return f.text[n.Pos()-1 : n.End()-1] }

// changedFunction returns the function whose body differs in text. It reports false if there is more to
// the difference, or if the function calls recover, which works only in a function that is
// deferred itself.
func (f *file) changedFunction(text string) (name string, changed function, ok bool) {
	mutated, err := parse(text)
	if err != nil {
		return "", function{}, false
	}
	for name, was := range f.functions {
		now, ok := mutated.functions[name]
		if !ok || was.sourceOf(was.declaration) == now.sourceOf(now.declaration) {
			continue
		}
		before, after := was.declaration.Body, now.declaration.Body
		same := f.text[:before.Pos()-1] == text[:after.Pos()-1] && f.text[before.End()-1:] == text[after.End()-1:]
		return name, now, same && !strings.Contains(now.sourceOf(after), "recover()")
	}
	return "", function{}, false
}

// withVariants returns the file with its functions' variants.
func (f *file) withVariants(variants map[string][]variant) string {
	names := slices.SortedFunc(maps.Keys(variants), func(a, b string) int {
		return int(f.functions[a].declaration.Pos() - f.functions[b].declaration.Pos())
	})
	var out strings.Builder
	last := 0
	for _, name := range names {
		original := f.functions[name]
		out.WriteString(f.text[last : original.declaration.Pos()-1])
		out.WriteString(original.dispatcher(variants[name]))
		out.WriteString("\n\n" + original.renamed("original"))
		for _, v := range variants[name] {
			out.WriteString("\n\n" + v.source.renamed(v.number))
		}
		last = int(original.declaration.End()) - 1
	}
	out.WriteString(f.text[last:])
	return out.String()
}

// renamed returns the declaration under another name.
func (f function) renamed(suffix string) string {
	d := f.declaration
	return f.text[d.Pos()-1:d.Name.End()-1] + "_mutant_" + suffix + f.text[d.Name.End()-1:d.End()-1]
}

// dispatcher returns a function of the same signature that calls the chosen variant.
func (f function) dispatcher(variants []variant) string {
	d := f.declaration
	receiver, call := "", d.Name.Name
	if d.Recv != nil {
		receiver, call = "(mutated "+f.sourceOf(d.Recv.List[0].Type)+") ", "mutated."+call
	}
	types, typeArguments := "", ""
	if d.Type.TypeParams != nil {
		types = f.sourceOf(d.Type.TypeParams)
		var names []string
		for _, field := range d.Type.TypeParams.List {
			for _, name := range field.Names {
				names = append(names, name.Name)
			}
		}
		typeArguments = "[" + strings.Join(names, ", ") + "]"
	}
	var parameters, arguments []string
	for _, kind := range f.fieldTypes(d.Type.Params) {
		name := fmt.Sprintf("argument%d", len(arguments))
		parameters = append(parameters, name+" "+kind)
		if strings.HasPrefix(kind, "...") {
			name += "..."
		}
		arguments = append(arguments, name)
	}
	results := f.fieldTypes(d.Type.Results)
	calls := func(suffix string) string {
		out := fmt.Sprintf("%s_mutant_%s%s(%s)", call, suffix, typeArguments, strings.Join(arguments, ", "))
		if len(results) > 0 {
			return "return " + out
		}
		return out
	}
	var out strings.Builder
	fmt.Fprintf(&out, "func %s%s%s(%s) (%s) {\n\tswitch chosenMutant {\n",
		receiver, d.Name.Name, types, strings.Join(parameters, ", "), strings.Join(results, ", "))
	for _, v := range variants {
		fmt.Fprintf(&out, "\tcase %q:\n\t\t%s\n", v.number, calls(v.number))
	}
	fmt.Fprintf(&out, "\tdefault:\n\t\t%s\n\t}\n}", calls("original"))
	return out.String()
}

// fieldTypes returns the type of each parameter or result.
func (f function) fieldTypes(fields *ast.FieldList) (types []string) {
	if fields == nil {
		return nil
	}
	for _, field := range fields.List {
		for range max(1, len(field.Names)) {
			types = append(types, f.sourceOf(field.Type))
		}
	}
	return types
}
