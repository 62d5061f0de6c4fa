package repotest

import (
	"go/ast"
	"regexp"
	"strconv"
	"strings"
	"testing"
)

// causeName returns X for the expression cause.X, and "" for all others.
func causeName(e ast.Expr) string {
	if selector, ok := e.(*ast.SelectorExpr); ok && lastName(selector.X) == "cause" {
		return selector.Sel.Name
	}
	return ""
}

// literalsOf returns the literals in an expression, and in the constants of its file to which it refers.
func literalsOf(file *ast.File, e ast.Expr) (text string) {
	for n := range ast.Preorder(e) {
		switch n := n.(type) {
		case *ast.BasicLit:
			text += n.Value
		case *ast.Ident:
			for other := range ast.Preorder(file) {
				if constant, ok := other.(*ast.ValueSpec); ok && constant.Names[0].Name == n.Name {
					text += literalsOf(file, constant.Values[0])
				}
			}
		}
	}
	return text
}

var formatVerb = regexp.MustCompile(`%[.\d]*(?:\[(\d)\])?[a-z]`)

// countOperands returns the number of arguments that a format consumes.
func countOperands(format string) (count int) {
	position := 0
	for _, verb := range formatVerb.FindAllStringSubmatch(strings.ReplaceAll(format, "%%", ""), -1) {
		position++
		if verb[1] != "" {
			position, _ = strconv.Atoi(verb[1])
		}
		count = max(count, position)
	}
	return count
}

// causeOfCall returns the cause that a call of Wrap, New, For or WithCause names, and how many operands it passes.
func causeOfCall(call *ast.CallExpr) (name string, operands int) {
	method, isMethod := call.Fun.(*ast.SelectorExpr)
	switch function := lastName(call.Fun); {
	case call.Ellipsis.IsValid() && function != "New":
		return "", 0
	case (function == "For" || function == "WithCause") && len(call.Args) > 0:
		return causeName(call.Args[0]), len(call.Args) - 1
	case function == "Wrap" && isMethod:
		return causeName(method.X), len(call.Args) - 1
	case function == "New" && isMethod:
		return causeName(method.X), 0
	}
	return "", 0
}

// Each cause has its own value, has advice, and is used. Each call passes as many operands as the advice requires.
func TestCausesMatchTheirAdvice(t *testing.T) {
	files := productSource(t)
	declared, required, used := map[string]string{}, map[string]int{}, map[string]bool{}
	for path, file := range files {
		isTable := strings.HasPrefix(path, "node/cluster/hints/advice")
		for n := range ast.Preorder(file) {
			switch n := n.(type) {
			case *ast.ValueSpec:
				if strings.HasPrefix(path, "internal/cause/") && lastName(n.Type) == "Kind" {
					value := n.Values[0].(*ast.BasicLit).Value
					if other := declared[value]; other != "" {
						t.Errorf("the causes %s and %s have the same value", other, n.Names[0])
					}
					declared[value] = n.Names[0].Name
				}
			case *ast.KeyValueExpr:
				if name := causeName(n.Key); isTable && name != "" {
					if _, ok := required[name]; ok {
						t.Errorf("the table has two entries for cause.%s", name)
					}
					required[name] = countOperands(literalsOf(file, n.Value))
				}
			case *ast.SelectorExpr:
				used[causeName(n)] = used[causeName(n)] || !isTable
			}
		}
	}
	for _, name := range declared {
		if _, ok := required[name]; !ok {
			t.Errorf("cause.%s has no advice in node/cluster/hints", name)
		}
		if !used[name] {
			t.Errorf("cause.%s is not used", name)
		}
	}
	calls := 0
	for path, file := range files {
		for n := range ast.Preorder(file) {
			call, ok := n.(*ast.CallExpr)
			if !ok {
				continue
			}
			if name, operands := causeOfCall(call); name != "" {
				calls++
				if operands != required[name] {
					t.Errorf("%s passes %d operands for cause.%s, whose advice has %d", path, operands, name, required[name])
				}
			}
		}
	}
	if calls == 0 {
		t.Error("found no call with a cause")
	}
}
