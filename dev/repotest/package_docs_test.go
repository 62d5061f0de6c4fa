package repotest

import (
	"go/ast"
	"go/doc"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// The sentences with which a package states whether its API is stable. The module's doc.go defines the word.
const (
	stableAPI       = "Its API is stable."
	partlyStableAPI = "The part of its API that the module's testdata/api.txt lists is stable, and the rest may change."
	unstableAPI     = "Its API may change in any release."
	vaultShamirAPI  = "Its API is that of github.com/hashicorp/vault/shamir."
)

// packageDocs is the documentation of a package for all build tags. Its ImportPath is its directory.
type packageDocs struct {
	*doc.Package
	exports []string // the exported names at package level
}

// importablePackages returns the packages that other modules can import, including those of nested modules, but
// not the tools for development.
func importablePackages(t *testing.T) []packageDocs {
	set, files := token.NewFileSet(), map[string][]*ast.File{}
	hidden := regexp.MustCompile(`^(\..+|internal|testdata|bin|dev)$`)
	err := filepath.WalkDir(".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && hidden.MatchString(entry.Name()):
			return fs.SkipDir
		case !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go"):
			return nil
		}
		file, err := parser.ParseFile(set, name, nil, parser.ParseComments|parser.SkipObjectResolution)
		if err == nil && file.Name.Name != "main" {
			dir := path.Dir(filepath.ToSlash(name))
			files[dir] = append(files[dir], file)
		}
		return err
	})
	if err != nil || len(files) < len(published) {
		t.Fatalf("found %d packages: %v", len(files), err)
	}
	var packages []packageDocs
	for dir, syntax := range files {
		exports := exportedNames(syntax)
		p, err := doc.NewFromFiles(set, syntax, dir)
		if err != nil {
			t.Fatal(err)
		}
		packages = append(packages, packageDocs{p, exports})
	}
	return packages
}

func exportedNames(files []*ast.File) []string {
	var names []string
	for _, file := range files {
		ast.Inspect(file, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.File, *ast.GenDecl:
				return true
			case *ast.FuncDecl:
				if n.Recv == nil {
					names = append(names, n.Name.Name)
				}
			case *ast.TypeSpec:
				names = append(names, n.Name.Name)
			case *ast.ValueSpec:
				for _, name := range n.Names {
					names = append(names, name.Name)
				}
			}
			return false
		})
	}
	return slices.DeleteFunc(names, func(name string) bool { return !token.IsExported(name) })
}

// stability returns the sentence that is true of p, given the qualified names that testdata/api.txt lists.
func (p packageDocs) stability(listed map[string]bool) string {
	prefix := packageName(types.NewPackage(module+"/"+p.ImportPath, p.Name)) + "."
	unlisted := slices.DeleteFunc(slices.Clone(p.exports), func(name string) bool { return listed[prefix+name] })
	switch {
	case p.ImportPath == "dkek/vault/shamir":
		return vaultShamirAPI
	case slices.Contains(published, p.ImportPath) || len(unlisted) == 0:
		return stableAPI
	case len(unlisted) == len(p.exports):
		return unstableAPI
	}
	return partlyStableAPI
}

func joinLines(text string) string { return strings.Join(strings.Fields(text), " ") }

func TestPackagesStateAudienceAndStability(t *testing.T) {
	t.Chdir(root)
	listed := map[string]bool{}
	declaration := regexp.MustCompile(`(?m)^(?:const|var|func|type) (\w+\.\w+)`)
	for _, match := range declaration.FindAllStringSubmatch(read(t, "testdata/api.txt"), -1) {
		listed[match[1]] = true
	}
	for _, p := range importablePackages(t) {
		if len(p.exports) == 0 {
			continue
		}
		first, _, _ := strings.Cut(p.Doc, "\n\n")
		first = joinLines(first)
		want := p.stability(listed)
		namesAudience := strings.Contains(first, "It is for ") || strings.Contains(first, "package is for ")
		if want != unstableAPI && !namesAudience {
			t.Errorf(`%s: the first paragraph must say who needs the package: "It is for ..."`, p.ImportPath)
		}
		for _, sentence := range []string{stableAPI, partlyStableAPI, unstableAPI, vaultShamirAPI} {
			if strings.Contains(first, sentence) != (sentence == want) {
				t.Errorf("%s: the first paragraph must state its stability as %q", p.ImportPath, want)
				break
			}
		}
	}
}

func TestPackageCommentsExplainTheirReferences(t *testing.T) {
	t.Chdir(root)
	packages := importablePackages(t)
	link := regexp.MustCompile(`\[` + regexp.QuoteMeta(module) + `/([\w/]+)`)
	for _, p := range packages {
		isForUsers := !strings.Contains(joinLines(p.Doc), unstableAPI)
		if isForUsers && strings.Contains(p.Doc, "DKEK") && !strings.Contains(joinLines(p.Doc), "device key encryption key") {
			t.Errorf("%s: the package comment must spell out DKEK (device key encryption key)", p.ImportPath)
		}
		for _, match := range link.FindAllStringSubmatch(p.Doc, -1) {
			if !slices.ContainsFunc(packages, func(other packageDocs) bool { return other.ImportPath == match[1] }) {
				t.Errorf("%s: the package comment links to %s, which cannot be imported", p.ImportPath, match[1])
			}
		}
	}
}

// indirectMethod matches the methods that users call only through fmt, errors, slog or an encoder.
var indirectMethod = regexp.MustCompile(`^(Error|Unwrap|Is|String|GoString|Format|LogValue|(Marshal|Gob)\w+)$`)

// go doc shows no members for an alias of an internal type. The alias's comment must therefore list each field with its
// type and name each method, or refer to the alias that does.
func TestAliasesDocumentTheirMembers(t *testing.T) {
	t.Chdir(root)
	api, checked := read(t, "testdata/api.txt"), 0
	for _, p := range importablePackages(t) {
		for _, alias := range p.internalAliases() {
			name, comment := p.Name+"."+alias.Name, joinLines(alias.Doc)
			if !strings.Contains(api, "\ntype "+name+" ") {
				t.Errorf("%s is an alias of an internal type, so testdata/api.txt must list its members", name)
			}
			if name == "dkek.Secret" && strings.Contains(comment, "hsm.Secret") {
				continue
			}
			for _, member := range listedMembers(api, name) {
				checked++
				member = strings.ReplaceAll(member, p.Name+".", "")
				if !regexp.MustCompile(`\b` + regexp.QuoteMeta(member) + `(\W|$)`).MatchString(comment) {
					t.Errorf("the comment of %s must document %q", name, member)
				}
			}
		}
	}
	if checked == 0 {
		t.Error("found no alias with members")
	}
}

// internalAliases returns the exported types of p that are aliases of an internal package's types.
func (p packageDocs) internalAliases() []*doc.Type {
	var aliases []*doc.Type
	for _, declared := range p.Types {
		spec := declared.Decl.Specs[0].(*ast.TypeSpec)
		qualifier, _, _ := strings.Cut(strings.TrimPrefix(types.ExprString(spec.Type), "*"), ".")
		isInternal := slices.ContainsFunc(p.Imports, func(imported string) bool {
			return path.Base(imported) == qualifier && strings.Contains(imported, "/internal/")
		})
		if spec.Assign.IsValid() && isInternal {
			aliases = append(aliases, declared)
		}
	}
	return aliases
}

// listedMembers returns a type's fields, as "Name type", and the names of the methods that users call directly.
// api is the content of testdata/api.txt.
func listedMembers(api, typeName string) []string {
	quoted := regexp.QuoteMeta(typeName)
	line := regexp.MustCompile(`\n(?:(?:field|embedded) ` + quoted + `\.(\w+ \S+)|method \(?\*?` + quoted + `[). ]+(\w+))`)
	var members []string
	for _, match := range line.FindAllStringSubmatch(api, -1) {
		members = append(members, match[1]+match[2])
	}
	return slices.DeleteFunc(members, indirectMethod.MatchString)
}
