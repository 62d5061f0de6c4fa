package trust

import (
	"bytes"
	"crypto/ed25519"
	"encoding/json"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// FuzzFollowChain: whatever a node says about changes of the operators, an operator's nodectl
// accepts only a set that the pinned operators signed, or keeps the pinned set.
func FuzzFollowChain(f *testing.F) {
	// These keys are the same in each of the fuzzer's processes.
	alice := &nodetest.Operator{Name: "alice", Key: ed25519.NewKeyFromSeed(bytes.Repeat([]byte{1}, 32))}
	bob := &nodetest.Operator{Name: "bob", Key: ed25519.NewKeyFromSeed(bytes.Repeat([]byte{2}, 32))}
	pinned := fsm.OperatorSet{Cluster: dkek.ClusterID{1}, Number: 1, Approvals: 1,
		Operators: []fsm.Operator{alice.Public()}}
	signed, next := governed(f, pinned, alice.Key, bob.Public())
	forged, _ := governed(f, pinned, bob.Key, bob.Public())
	back, last := governed(f, next, bob.Key, alice.Public())
	for _, links := range [][]api.GovernRecord{{signed}, {forged}, {signed, back}, {back, signed}, {signed, signed},
		{}} {
		seed, err := json.Marshal(api.GovernChain{Records: links})
		if err != nil {
			f.Fatal(err)
		}
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, answer []byte) {
		var chain api.GovernChain
		if json.Unmarshal(answer, &chain) != nil {
			return
		}
		set, err := followChain(pinned, chain)
		links := len(chain.Records)
		switch digest := set.Digest(); {
		case err != nil:
		case links == 0 && digest != pinned.Digest(), links == 1 && digest != next.Digest(), links == 2 &&
			digest != last.Digest(), links > 2:
			t.Fatalf("%s: led to set %d of %+v", answer, set.Number, set.Operators)
		}
	})
}

// governed returns the record with which the owner of key replaces the operators with one, and
// the new set.
func governed(
	f *testing.F, from fsm.OperatorSet, key ed25519.PrivateKey, to fsm.Operator,
) (api.GovernRecord, fsm.OperatorSet) {
	f.Helper()
	next := fsm.OperatorSet{Cluster: from.Cluster, Number: from.Number + 1, Approvals: 1, Operators: []fsm.Operator{to}}
	open, err := fsm.EncodeOpen(&fsm.Open{
		Format: fsm.OpenFormat, Cluster: from.Cluster, Kind: fsm.CeremonyGovern, Govern: from.Ref(),
		Proposal: &fsm.Proposal{Operators: next.Operators, Approvals: next.Approvals},
	})
	if err != nil {
		f.Fatal(err)
	}
	signature, err := fsm.SignMessage(key, fsm.DomainApproval, open)
	if err != nil {
		f.Fatal(err)
	}
	operator := from.Operators[0].Fingerprint().String()
	return api.GovernRecord{Open: open, Approvals: []api.Approval{{Operator: operator, Signature: signature}}}, next
}
