// Package agenttest has the helper that the tests of the agent's protocols share. Only tests import it.
package agenttest

import "testing"

// Must ends the test if there is an error.
func Must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
