package describe

import (
	"fmt"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestOnlyACeremonyUnderThePinnedSetRemovesFromIt(t *testing.T) {
	alice, carol := fsm.Operator{Name: "alice", Public: []byte{1}}, fsm.Operator{Name: "carol", Public: []byte{2}}
	set := fsm.OperatorSet{Number: 1, Operators: []fsm.Operator{alice, carol}}
	open := &fsm.CeremonyRequest{Govern: set.Ref(), Proposal: &fsm.Proposal{Operators: []fsm.Operator{alice}}}
	if got := RemovedOperators(set, open); !slices.Equal(got, []string{carol.Fingerprint().String()}) {
		t.Errorf("removes %q, want carol", got)
	}
	if set.Number++; RemovedOperators(set, open) != nil {
		t.Error("an older ceremony removes an operator who came later")
	}
}

func TestWhatAnOperatorMadeIsCountedWhereItIsNotNamed(t *testing.T) {
	made := api.Made{
		Tokens: []api.Token{{Name: "t"}}, Clients: []api.Client{{Name: "c"}}, Members: []api.Invited{{Name: "m"}},
		Deletions: []api.Deletion{{Key: "a@1"}, {Key: "b@1"}}, MoreDeletions: 2,
		Changes: []api.LastingChange{{Kind: "key", Target: "x"}, {Kind: "key", Target: "y"},
			{Kind: "schedule", Target: "z"}},
		MoreChanges: map[string]int{"key": 4},
	}
	var got []string
	for _, item := range ActivityItems(made, 1) {
		got = append(got, fmt.Sprint(item.Kind, " ", item.Name))
	}
	want := []string{"join token t", "client c", "deletion a@1", "deletion of 3 more", "member m", "key x",
		"schedule z", "key and 5 more"}
	if !slices.Equal(got, want) {
		t.Errorf("%q, want %q", got, want)
	}
}
