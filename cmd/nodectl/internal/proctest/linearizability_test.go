package proctest

import (
	"testing"

	"github.com/anishathalye/porcupine"

	"github.com/keycustodian/keycustodian/node/api"
)

// The checker finds violations: each of these histories breaks the promise at one named place,
// and is fine without it.
func TestHistoriesThatAreNotLinearizable(t *testing.T) {
	enabled := func(public string) listedVersion { return listedVersion{api.VersionEnabled, public} }
	list := func(versions ...listedVersion) outcome { return outcome{opDone, versions} }
	at := func(call, ret int64, what Act, out outcome) porcupine.Operation {
		return porcupine.Operation{Call: call, Return: ret, Input: what, Output: out}
	}
	ok := outcome{status: opDone}
	for _, test := range []struct {
		name     string
		good     []porcupine.Operation
		bad      porcupine.Operation
		bystands bool
	}{
		{"a list that lacks an acknowledged key", []porcupine.Operation{at(1, 2, ActCreate, ok)}, at(3, 4, ActList, list()), false},
		{"a list that lacks an acknowledged version", []porcupine.Operation{at(1, 2, ActCreate, ok), at(3, 4, ActRotate, ok)},
			at(5, 6, ActList, list(enabled("a"))), false},
		{"a list from before a disable", []porcupine.Operation{at(1, 2, ActCreate, ok), at(3, 4, ActDisable, ok)},
			at(5, 6, ActList, list(enabled("a"))), false},
		{"a list that goes back", []porcupine.Operation{
			at(1, 2, ActCreate, ok), at(3, forever, ActRotate, outcome{status: opUnknown}), at(4, 5, ActList, list(enabled("a"), enabled("b"))),
		},
			at(6, 7, ActList, list(enabled("a"))), false},
		{"a key of two minds", []porcupine.Operation{at(1, 2, ActCreate, ok), at(3, 4, ActList, list(enabled("a")))},
			at(5, 6, ActList, list(enabled("b"))), false},
		{"two keys of one name", []porcupine.Operation{at(1, 2, ActCreate, ok)}, at(1, 3, ActCreate, ok), false},
		{"a key that nobody asked for", nil, at(1, 2, ActList, list(enabled("a"))), false},
		{"a key that comes back", []porcupine.Operation{
			at(1, 2, ActCreate, ok), at(3, 4, ActDestroy, ok), at(5, 6, ActList, list(listedVersion{api.VersionDestroyed, "a"})),
		}, at(7, 8, ActUndelete, ok), false},
		{"a key destroyed before its time", []porcupine.Operation{at(1, 2, ActCreate, ok), at(3, 4, ActDelete, ok)},
			at(5, 6, ActList, list(listedVersion{api.VersionDestroyed, "a"})), false},
		{"a refusal that was none", []porcupine.Operation{at(1, 2, ActCreate, ok), at(5, 6, ActList, list(enabled("a"), enabled("b")))},
			at(3, 4, ActRotate, outcome{status: opWrongState}), true},
	} {
		if !test.bystands && (&history{acts: test.good}).linearizable(0) != porcupine.Ok {
			t.Errorf("%s: refused without it", test.name)
		}
		if h := (&history{acts: append(test.good, test.bad)}); h.linearizable(0) != porcupine.Illegal {
			t.Errorf("%s: goes unnoticed", test.name)
		}
	}
	// An act with an unknown result may have been done at any time, or not at all.
	unknown := []porcupine.Operation{
		at(1, forever, ActCreate, outcome{status: opUnknown}), at(2, 3, ActList, list()), at(4, 5, ActList, list(enabled("a"))),
		at(6, forever, ActDisable, outcome{status: opUnknown}), at(7, 8, ActRotate, ok), at(9, 10, ActList, list(enabled("a"), enabled("b"))),
	}
	if (&history{acts: unknown}).linearizable(0) != porcupine.Ok {
		t.Error("an unknown outcome is held against the cluster")
	}
}

// A signature is wrong if it follows from a state that is too old, and only then.
func TestSignaturesThatAreTooLate(t *testing.T) {
	at := func(call, ret int64, what Act) porcupine.Operation {
		return porcupine.Operation{Call: call, Return: ret, Input: what, Output: outcome{status: opDone}}
	}
	acts := []porcupine.Operation{at(10, 11, ActCreate), at(20, 21, ActDisable), at(40, 41, ActEnable), at(50, 51, ActRotate)}
	for _, test := range []struct {
		sign signing
		bad  bool
	}{
		{signing{call: 5, ret: 8, stale: 100, version: 1, status: opDone}, true},
		{signing{call: 5, ret: 12, stale: 100, version: 1, status: opDone}, false},
		{signing{call: 30, ret: 31, stale: 9, version: 1, status: opDone}, false},
		{signing{call: 30, ret: 31, stale: 5, version: 1, status: opDone}, true},
		{signing{call: 45, ret: 46, stale: 5, version: 1, status: opDone}, false},
		{signing{call: 45, ret: 46, stale: 5, version: 2, status: opDone}, true},
		{signing{call: 60, ret: 61, stale: 5, version: 1, status: opDone}, true},
		{signing{call: 60, ret: 61, stale: 10, version: 1, status: opDone}, false},
		{signing{call: 15, ret: 16, stale: 5, status: opWrongState}, true},
		{signing{call: 30, ret: 31, stale: 5, status: opWrongState}, false},
		{signing{call: 46, ret: 47, stale: 10, status: opWrongState}, false},
		{signing{call: 49, ret: 50, stale: 5, status: opWrongState}, true},
		{signing{call: 5, ret: 8, status: opNotFound}, false},
		{signing{call: 12, ret: 13, stale: 100, status: opNotFound}, true},
	} {
		h := &history{name: "k", acts: acts, signs: []signing{test.sign}}
		if bad := h.badSigns(); len(bad) > 0 != test.bad {
			t.Errorf("%+v: %v", test.sign, bad)
		}
	}
}
