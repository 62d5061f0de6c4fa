package hsm_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
)

func TestEveryKeyTypeHasItsConstant(t *testing.T) {
	file, err := parser.ParseFile(token.NewFileSet(), "keytype.go", nil, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	var constants []hsm.KeyType
	for node := range ast.Preorder(file) {
		if spec, ok := node.(*ast.ValueSpec); ok {
			if of, ok := spec.Type.(*ast.Ident); ok && of.Name == "KeyType" {
				constants = append(constants, hsm.KeyType(strings.Trim(spec.Values[0].(*ast.BasicLit).Value, `"`)))
			}
		}
	}
	slices.Sort(constants)
	if !slices.Equal(constants, slices.Sorted(slices.Values(hsm.KeyTypes()))) {
		t.Errorf("the constants are\n%v, the table of internal/keys/keytype has\n%v", constants, hsm.KeyTypes())
	}
	for _, keyType := range constants {
		if !slices.Contains([]hsm.Family{hsm.FamilyRSA, hsm.FamilyEC, hsm.FamilyEd25519, hsm.FamilyAES, hsm.FamilyHMAC, hsm.FamilyMLDSA}, keyType.Family()) {
			t.Errorf("%s has the family %q", keyType, keyType.Family())
		}
	}
}
