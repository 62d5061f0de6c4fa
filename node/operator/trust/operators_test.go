package trust

import (
	"bytes"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/json"
	"errors"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// FuzzFollowChain: whatever a node says about changes of the operators, an operator's nodectl
// accepts only a set that the pinned operators signed, or keeps the pinned set.
func FuzzFollowChain(f *testing.F) {
	alice, aliceKey := fixedOperator("alice", 1)
	bob, bobKey := fixedOperator("bob", 2)
	pinned := fsm.OperatorSet{Cluster: dkek.ClusterID{1}, Number: 1, Approvals: 1, Operators: []fsm.Operator{alice}}
	signed, next := governed(f, pinned, aliceKey, bob)
	forged, _ := governed(f, pinned, bobKey, bob)
	back, last := governed(f, next, bobKey, alice)
	chains := [][]api.GovernRecord{{signed}, {forged}, {signed, back}, {back, signed}, {signed, signed}, {}}
	for _, links := range chains {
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
		set, err := verifyChain(pinned, chain)
		links := len(chain.Records)
		switch digest := set.Digest(); {
		case err != nil:
		case links == 0 && digest != pinned.Digest(), links == 1 && digest != next.Digest(),
			links == 2 && digest != last.Digest(), links > 2:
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
	open, err := fsm.EncodeCeremonyRequest(&fsm.CeremonyRequest{
		Format: fsm.CeremonyRequestFormat, Cluster: from.Cluster, Kind: fsm.CeremonyOperatorChange, Govern: from.Ref(),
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

// fixedOperator returns an operator whose key is the same in each of the fuzzer's processes.
func fixedOperator(name string, seed byte) (fsm.Operator, ed25519.PrivateKey) {
	key := ed25519.NewKeyFromSeed(bytes.Repeat([]byte{seed}, ed25519.SeedSize))
	public, _ := x509.MarshalPKIXPublicKey(key.Public()) // never fails for Ed25519
	return fsm.Operator{Name: name, Public: public}, key
}

func TestPinningOperatorsKeepsWhatAnotherProgramSaved(t *testing.T) {
	fileWith := func(members int, set uint64) *client.ClusterFile {
		file := &client.ClusterFile{Format: client.ClusterFormat, Operators: &api.OperatorSet{Number: set}}
		file.Cluster.ID = dkek.ClusterID{1}.String()
		for i := range members {
			member := api.Endpoint{Fingerprint: dkek.Fingerprint{1, byte(i)}.String()}
			file.Cluster.Members = append(file.Cluster.Members, member)
		}
		return file
	}
	for saved, want := range map[uint64]uint64{1: 2, 3: 3} {
		s := &Store{File: fileWith(1, 2), Path: filepath.Join(t.TempDir(), "cluster.json")}
		if err := errors.Join(fileWith(2, saved).Write(s.Path), s.saveOperators()); err != nil {
			t.Fatal(err)
		}
		if got := s.storedFile(); len(got.Cluster.Members) != 2 || got.Operators.Number != want {
			t.Errorf("set 2 over set %d: %d members and set %d", saved, len(got.Cluster.Members), got.Operators.Number)
		}
	}
}
