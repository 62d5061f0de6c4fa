package applycmd

import (
	"slices"
	"testing"
)

func TestLimitsWithoutAKeyGetAWarning(t *testing.T) {
	f, err := Parse([]byte(`clients:
  app:
    {public: app, verbs: all, prefixes: [""], limits: {
      db/: &l {rate: 1/s}, db/*: *l, "*": *l, k: *l, web/*: *l, x: none}}
keys: {db/main: {type: aes-256}}
rules: {db/main: &r {approvals: 1, approvers: [bob]}, db/mian: *r, y: none}
version: 1`), func(name string) ([]byte, error) { return keyOfPerson(name).Public, nil })
	if err != nil {
		t.Fatal(err)
	}
	const text = ": matches no key in the cluster or the file, so it has no effect yet"
	want := []string{
		"line 4: clients.app.limits.db/" + text + "; for a prefix, write db/*",
		"line 4: clients.app.limits.web/*" + text,
	}
	if got := f.unmatchedWarnings(clusterToCompare()); !slices.Equal(got, want) {
		t.Errorf("%q", got)
	}
}
