package fsm_test

import (
	"reflect"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

func TestProposalChanges(t *testing.T) {
	alice, bob := operators(newPerson("alice"))[0], operators(newPerson("bob"))[0]
	set := fsm.OperatorSet{Approvals: 1, Operators: []fsm.Operator{alice}}
	same := fsm.Proposal{Operators: set.Operators, Approvals: 1, Policy: fsm.Policy{
		Copies: 1, StaleFor: fsm.DefaultStaleFor.Milliseconds(), DeleteWait: fsm.DefaultDeleteWait.Milliseconds(),
	}}
	if same.Changes(set, fsm.Policy{}) {
		t.Error("the defaults, written out, are a change")
	}
	policies := []fsm.Policy{
		{Copies: 2}, {StaleFor: -1}, {DeleteWait: 1}, {Threshold: 2},
		{Legacy: []hsm.KeyType{hsm.RSA1024}}, {DualControl: true}, {Rebuilding: true}, {RequireAudit: true},
	}
	if len(policies) != reflect.TypeFor[fsm.Policy]().NumField() {
		t.Error("a field of the policy has no case")
	}
	for _, policy := range policies {
		if !same.Changes(set, policy) {
			t.Errorf("%+v equals the defaults", policy)
		}
	}
	for what, p := range map[string]fsm.Proposal{
		"approvals": {Approvals: 2, Operators: set.Operators},
		"key":       {Approvals: 1, Operators: []fsm.Operator{{Name: alice.Name, Public: bob.Public}}},
		"name":      {Approvals: 1, Operators: []fsm.Operator{{Name: bob.Name, Public: alice.Public}}},
	} {
		if !p.Changes(set, fsm.Policy{}) {
			t.Errorf("a change of the %s is not noticed", what)
		}
	}
}

func TestRulesAreComparedByKeys(t *testing.T) {
	alice, bob := operators(newPerson("alice")), operators(newPerson("bob"))
	rule := fsm.KeyRule{Approvals: 1, Approvers: alice}
	if !rule.Equal(fsm.KeyRule{Approvals: 1, Approvers: []fsm.Operator{{Name: "alicia", Public: alice[0].Public}}}) {
		t.Error("another name for the same key is a change")
	}
	others := []fsm.KeyRule{
		{Approvals: 2, Approvers: alice},
		{Approvals: 1, Approvers: []fsm.Operator{{Name: "alice", Public: bob[0].Public}}},
		{Approvals: 1, Approvers: alice, Clients: bob},
		{Approvals: 1, Approvers: alice, ExcludesAsker: true},
	}
	if len(others) != reflect.TypeFor[fsm.KeyRule]().NumField() {
		t.Error("a field of the rule has no case")
	}
	for i, other := range others {
		if rule.Equal(other) {
			t.Errorf("a change of field %d is not noticed", i)
		}
	}
}
