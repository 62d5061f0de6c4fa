package repotest

import (
	"go/ast"
	"go/types"
	"regexp"
	"slices"
	"testing"
)

var (
	effectVerb = regexp.MustCompile(`^(?i:add|apply|clean|close|commit|create|delete|f?print[fln]*|flush|open|` +
		`record|remove|rename|run|save|say|send|set|show|sign|start|stop|store|sync|wait|wipe|write)([A-Z]|$)`)
	effectArgument = regexp.MustCompile(`^(ctx|w|out|\w+Ctx|\w+\.Out|\w+\.Context\(\)|context\..*)$`)
)

// eagerEffects returns the calls in arguments of cmp.Or that seem to have an effect: their name begins with a verb
// such as "write", or they get a context or a writer. It goes by names alone, and so misses an effect behind
// another name, such as that of a closure or of a "check" that also stores something.
func eagerEffects(file *ast.File) (found []string) {
	carriesEffect := func(e ast.Expr) bool { return effectArgument.MatchString(types.ExprString(e)) }
	for n := range ast.Preorder(file) {
		if or, ok := n.(*ast.CallExpr); !ok || types.ExprString(or.Fun) != "cmp.Or" {
			continue
		}
		for inner := range ast.Preorder(n) {
			call, ok := inner.(*ast.CallExpr)
			if !ok || slices.Contains(onlyRead, types.ExprString(call.Fun)) {
				continue
			}
			if effectVerb.MatchString(lastName(call.Fun)) || slices.ContainsFunc(call.Args, carriesEffect) {
				found = append(found, types.ExprString(call))
			}
		}
	}
	return found
}

// onlyRead lists functions that may get a context or a writer, and do nothing with it.
var onlyRead = []string{"cmp.Or", "context.Cause", "ApprovalOf", "client.RequestIDOf"}

// cmp.Or looks like an early return, but Go evaluates all of its arguments.
func TestCmpOrTakesNoCallWithAnEffect(t *testing.T) {
	for path, file := range productSource(t) {
		for _, call := range eagerEffects(file) {
			t.Errorf("%s: cmp.Or calls %s whatever its other arguments are: use a statement of its own", path, call)
		}
	}
}

func TestEagerEffectsAreFound(t *testing.T) {
	for source, want := range map[string]int{
		`cmp.Or(err, r.attend(ctx))`:            1,
		`cmp.Or(file.Sync(), file.Close())`:     2,
		`cmp.Or(err, wrap(encode(w, row)))`:     1,
		`cmp.Or(err, c.setLimits(limits))`:      1,
		`cmp.Or(ctx.Err(), checkName(name))`:    0,
		`cmp.Or(c.Settings(), c.Address(), "")`: 0,
	} {
		if found := eagerEffects(parseSource(t, "package p; var _ = "+source)); len(found) != want {
			t.Errorf("%s: found %q, want %d calls", source, found, want)
		}
	}
}
