package main

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// The API has the same codes, verbs and states as the replicated state.
func TestAPISpeaksTheStatesLanguage(t *testing.T) {
	for _, code := range fsm.Codes() {
		if !api.Code(code).Known() {
			t.Errorf("the API has no code %s", code)
		}
	}
	var names []string
	for _, v := range api.Verbs() {
		names = append(names, string(v))
	}
	if !slices.Equal(names, fsm.AllVerbs.Names()) {
		t.Errorf("verbs %v, the state's are %v", names, fsm.AllVerbs.Names())
	}
}
