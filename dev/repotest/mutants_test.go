package repotest

import (
	"testing"

	"github.com/keycustodian/keycustodian/dev/mutant"
)

// readMutants reads the lists in dev/mutant/testdata.
func readMutants(t *testing.T) []mutant.Mutant {
	t.Helper()
	list, err := mutant.Read(".")
	if err != nil {
		t.Fatal(err)
	}
	return list
}

// The list of mutants matches the code: the lines that each mutant changes are there
// exactly once, and the test that must notice it exists.
func TestMutantsFit(t *testing.T) {
	t.Chdir(root)
	names := make(map[string]bool)
	for _, m := range readMutants(t) {
		if names[m.Name] {
			t.Errorf("two mutants are called %q", m.Name)
		}
		names[m.Name] = true
		if _, err := m.Mutate(); err != nil {
			t.Errorf("%s: %v", m.Name, err)
		}
	}
}
