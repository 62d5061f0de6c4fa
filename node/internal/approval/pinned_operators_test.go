package approval

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
)

func operatorSet(t testing.TB, cluster dkek.ClusterID) (fsm.OperatorSet, ed25519.PrivateKey) {
	t.Helper()
	public, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	der, err := x509.MarshalPKIXPublicKey(public)
	if err != nil {
		t.Fatal(err)
	}
	return fsm.OperatorSet{Cluster: cluster, Number: 1, Approvals: 1, Operators: []fsm.Operator{{Name: "o", Public: der}}}, key
}

// govern is the record by which the key's owner puts the next set in force.
func govern(t testing.TB, from fsm.OperatorSet, key ed25519.PrivateKey, next fsm.OperatorSet) fsm.OperatorSetRecord {
	t.Helper()
	open, err := fsm.EncodeCeremonyRequest(&fsm.CeremonyRequest{
		Format: fsm.CeremonyRequestFormat, Cluster: from.Cluster, Kind: fsm.CeremonyOperatorChange, Govern: from.Ref(),
		Proposal: &fsm.Proposal{Operators: next.Operators, Approvals: next.Approvals},
	})
	if err != nil {
		t.Fatal(err)
	}
	signature, err := fsm.SignMessage(key, fsm.DomainApproval, open)
	if err != nil {
		t.Fatal(err)
	}
	next.Number = from.Number + 1
	approver := fsm.FingerprintOf(from.Operators[0].Public)
	return fsm.OperatorSetRecord{Number: next.Number, Set: next, Open: open, Approvals: []fsm.Approval{{Operator: approver, Signature: signature}}}
}

// A joiner follows the chain from the set that its token names, by signatures
// alone.
func TestAdoptChain(t *testing.T) {
	t.Parallel()
	cluster := dkek.ClusterID{1}
	first, firstKey := operatorSet(t, cluster)
	second, secondKey := operatorSet(t, cluster)
	third, _ := operatorSet(t, cluster)
	link1 := fsm.OperatorSetRecord{Number: 1, Set: first}
	link2 := govern(t, first, firstKey, second)
	second.Number = 2
	link3 := govern(t, second, secondKey, third)
	forged := govern(t, second, firstKey, third) // signed by a former operator
	for name, c := range map[string]struct {
		chain  []fsm.OperatorSetRecord
		number uint64
		digest dkek.Hash
		want   uint64 // pinned number; 0: refused
	}{
		"the whole chain":            {[]fsm.OperatorSetRecord{link1, link2, link3}, 1, first.Digest(), 3},
		"from the token's link":      {[]fsm.OperatorSetRecord{link1, link2, link3}, 2, second.Digest(), 3},
		"another digest":             {[]fsm.OperatorSetRecord{link1, link2, link3}, 1, second.Digest(), 0},
		"no such number":             {[]fsm.OperatorSetRecord{link1}, 2, second.Digest(), 0},
		"a link signed by the wrong": {[]fsm.OperatorSetRecord{link1, link2, forged}, 1, first.Digest(), 0},
		"a missing link":             {[]fsm.OperatorSetRecord{link1, link3}, 1, first.Digest(), 0},
		"nothing":                    {nil, 1, first.Digest(), 0},
	} {
		t.Run(name, func(t *testing.T) {
			n := localtest.New(t)
			p, err := LoadPinnedOperators(n, Hooks{})
			if err != nil {
				t.Fatal(err)
			}
			if err := p.PinFromJoinToken(cluster, c.chain, c.number, c.digest); (err == nil) != (c.want != 0) {
				t.Errorf("adopt: %v", err)
			}
			again, err := LoadPinnedOperators(n, Hooks{})
			if err != nil || again.Current().Number != c.want {
				t.Errorf("after a restart set %d is pinned, want %d: %v", again.Current().Number, c.want, err)
			}
		})
	}
}

func TestDamagedPins(t *testing.T) {
	t.Parallel()
	n := localtest.New(t)
	p, err := LoadPinnedOperators(n, Hooks{})
	if err != nil {
		t.Fatal(err)
	}
	set, _ := operatorSet(t, dkek.ClusterID{1})
	if err := p.PinInitial(set); err != nil {
		t.Fatal(err)
	}
	content, _ := n.Files().Read(OperatorsFile)
	for at := range content {
		damaged := bytes.Clone(content)
		damaged[at] ^= 1
		n.Files().Write(OperatorsFile, damaged)
		if _, err := LoadPinnedOperators(n, Hooks{}); err == nil {
			t.Fatalf("byte %d changed: the pins are believed", at)
		}
	}
	n.Files().Write(OperatorsFile, content)
	n.SetSealSecret(secret.Random(secret.KeySize))
	if _, err := LoadPinnedOperators(n, Hooks{}); err == nil {
		t.Error("pins under another seal secret are believed")
	}
}

func FuzzPins(f *testing.F) {
	set, _ := operatorSet(f, dkek.ClusterID{1})
	seed, _ := local.WireEncoder.Marshal(operatorsRecord{Sets: []fsm.OperatorSet{set}})
	f.Add(seed)
	f.Fuzz(func(t *testing.T, plain []byte) {
		sets, err := parseOperatorSets(plain)
		if err == nil && len(sets) == 0 {
			t.Error("no set and no error")
		}
	})
}
