package fsm_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// kindConstants reads the constants of type Kind from the package's source, by their numbers.
func kindConstants(t *testing.T) map[fsm.Kind]string {
	t.Helper()
	files, err := filepath.Glob("*.go")
	if err != nil {
		t.Fatal(err)
	}
	constants := map[fsm.Kind]string{}
	for _, name := range files {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		for node := range ast.Preorder(file) {
			spec, ok := node.(*ast.ValueSpec)
			if !ok || len(spec.Values) != 1 {
				continue
			}
			if of, ok := spec.Type.(*ast.Ident); !ok || of.Name != "Kind" {
				continue
			}
			literal, ok := spec.Values[0].(*ast.BasicLit)
			if !ok {
				t.Fatalf("%s: write its value as a number", spec.Names[0])
			}
			number, err := strconv.ParseUint(literal.Value, 0, 8)
			if other, taken := constants[fsm.Kind(number)]; err != nil || taken {
				t.Fatalf("%s: %s is no number of a kind, or that of %s", spec.Names[0], literal.Value, other)
			}
			constants[fsm.Kind(number)] = spec.Names[0].Name
		}
	}
	return constants
}

func TestEveryKindHasItsRow(t *testing.T) {
	constants := kindConstants(t)
	for number := range 256 {
		kind := fsm.Kind(number)
		name, body := constants[kind], fsm.NewBody(kind)
		switch {
		case name == "" && body == nil:
			if fsm.MinCommandVersion(kind) <= fsm.CommandVersion {
				t.Errorf("the unknown kind %d counts as one of command version %d", kind, fsm.MinCommandVersion(kind))
			}
		case body == nil:
			t.Errorf("%s has no row in the table of kinds", name)
		case body.Kind() != kind || "Kind"+reflect.TypeOf(body).Elem().Name() != name:
			t.Errorf("the row of kind %d (%s) has the body %T, whose kind is %d", kind, name, body, body.Kind())
		}
	}
}

// A build stops at a kind that it does not know. So a new kind needs a command version that no released
// build reads, and the version of a kind never changes.
func TestCommandVersionsOfKinds(t *testing.T) {
	introduced := map[uint64][]fsm.Kind{
		1:  {1, 2, 3, 10, 11, 12, 13, 14, 15, 16, 17, 20, 21, 30, 31, 32, 33, 34, 35, 36, 37, 38, 50, 51, 52, 53, 54, 55, 56, 57, 58, 60, 61, 62, 63},
		2:  {39, 59},
		4:  {64},
		6:  {22, 65, 66},
		7:  {67, 68},
		8:  {23, 24, 69, 70, 73, 74},
		9:  {75, 76, 77},
		10: {78, 79},
		11: {84, 85},
		13: {88, 90},
		15: {4, 91, 92, 93},
	}
	for kind, name := range kindConstants(t) {
		if since := fsm.MinCommandVersion(kind); since > fsm.CommandVersion || !slices.Contains(introduced[since], kind) {
			t.Errorf("%s has command version %d of %d, and is not listed here under it: a new kind needs a version that is not released",
				name, since, fsm.CommandVersion)
		}
	}
}

// A kind that a release lacks has a later command version than all kinds of that release.
func TestNewKindsAreLaterThanReleasedOnes(t *testing.T) {
	lists, err := filepath.Glob("../testdata/released/*/api.txt")
	if err != nil || len(lists) == 0 {
		t.Fatalf("no released API: %v", err)
	}
	constants := kindConstants(t)
	for _, list := range lists {
		api, err := os.ReadFile(list)
		if err != nil {
			t.Fatal(err)
		}
		has := func(name string) bool { return strings.Contains(string(api), "const fsm."+name+" fsm.Kind") }
		newest := uint64(0) // stays 0 for a list that has no kinds
		for kind, name := range constants {
			if has(name) {
				newest = max(newest, fsm.MinCommandVersion(kind))
			}
		}
		for kind, name := range constants {
			if !has(name) && fsm.MinCommandVersion(kind) <= newest {
				t.Errorf("%s has command version %d, which is released without it (%s)", name, fsm.MinCommandVersion(kind), list)
			}
		}
	}
}

// A command of upkeep may lack its record in a required audit sink. None may let anybody use or get a key.
func TestKindsOfUpkeep(t *testing.T) {
	want := []fsm.Kind{
		fsm.KindInit, fsm.KindVersionRaise, fsm.KindRecover, fsm.KindMemberPromote, fsm.KindMemberAddress, fsm.KindMemberRotateKey, fsm.KindMemberReport,
		fsm.KindOldShareErased, fsm.KindDestroyConfirm, fsm.KindCover, fsm.KindCoverReset, fsm.KindAbort, fsm.KindAbortConfirm, fsm.KindKeyWeak,
		fsm.KindDropFormer, fsm.KindTimeReset, fsm.KindKeyEncrypted,
	}
	for kind, name := range kindConstants(t) {
		if got := fsm.IsMaintenance(fsm.NewBody(kind)); got != slices.Contains(want, kind) {
			t.Errorf("%s is upkeep: %v", name, got)
		}
	}
}
