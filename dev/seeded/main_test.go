package main

import (
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestPatchesFitThisVersionOfGo(t *testing.T) {
	testtier.Programs(t, "go") // in the second tier, so that a newer Go does not fail the tests of those who only build
	if _, err := applyPatches(append(stallPatches, patches...)); err != nil {
		t.Error(err)
	}
}

func TestAPatchThatDoesNotFitIsAnError(t *testing.T) {
	if _, err := applyPatches([]patch{{"runtime/proc.go", "no such text", ""}}); err == nil {
		t.Error("the patch was skipped silently")
	}
}
