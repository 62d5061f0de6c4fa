package fsm_test

import (
	"crypto/ed25519"
	"crypto/sha256"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// labAtVersion returns a cluster of one member at a command version.
func labAtVersion(t *testing.T, version uint64) (*lab, person) {
	l := newLab(t)
	a := l.initFirst(fsm.Policy{})
	for next := uint64(2); next <= version; next++ {
		l.self(a, &fsm.VersionRaise{Version: next})
	}
	return l, a
}

func TestAPrehashedSignatureIsForOneMessageAndDomain(t *testing.T) {
	p, message := newPerson("alice"), []byte("a statement")
	digest := sha256.Sum256(message)
	byFormat := func(domain string) []byte {
		return append([]byte{2}, ed25519.Sign(p.key, []byte("keycustodian v2 "+domain+"\x00"+string(digest[:])))...)
	}
	if err := fsm.VerifyMessage(p.public, fsm.DomainApproval, message, byFormat("approval")); err != nil {
		t.Fatal(err)
	}
	ofDigest, _ := fsm.SignMessage(p.key, fsm.DomainApproval, digest[:])
	for name, err := range map[string]error{
		"another message":           fsm.VerifyMessage(p.public, fsm.DomainApproval, []byte("another"), byFormat("approval")),
		"a denial":                  fsm.VerifyMessage(p.public, fsm.DomainApproval, message, byFormat("deny")),
		"a node's domain":           fsm.VerifyMessage(p.public, fsm.DomainOpen, message, byFormat("open")),
		"a plain one of the digest": fsm.VerifyMessage(p.public, fsm.DomainApproval, message, append([]byte{2}, ofDigest...)),
	} {
		if err == nil {
			t.Errorf("%s verifies", name)
		}
	}
}

// Older builds refuse these signatures. If this one took them earlier, the states of a mixed cluster would differ.
func TestPrehashedSignaturesNeedTheirVersion(t *testing.T) {
	l, a := labAtVersion(t, fsm.PrehashedSince-1)
	o := l.signedBy(l.proposal(l.alice, 1, l.alice, l.bob))
	sign := func(p person, domain fsm.Domain) fsm.Approval {
		signature, err := fsm.SignPrehashed(p.key, domain, l.row(o).Open)
		if err != nil {
			t.Fatal(err)
		}
		return fsm.Approval{Operator: p.fingerprint(), Signature: signature}
	}
	approve := &fsm.CeremonyApprove{Ceremony: o.Ceremony, Approval: sign(l.alice, fsm.DomainApproval)}
	deny := &fsm.CeremonyDeny{Ceremony: o.Ceremony, Denial: sign(l.bob, fsm.DomainDeny)}
	l.refused(fsm.NotAllowed, l.alice, a, approve)
	l.refused(fsm.NotAllowed, l.bob, a, deny)
	l.self(a, &fsm.VersionRaise{Version: fsm.PrehashedSince})
	l.must(l.alice, a, approve)
	l.wantOutcome(o, fsm.OutcomeSuccess)
	o = l.signedBy(l.proposal(l.alice, 2, l.alice, l.bob))
	l.must(l.bob, a, &fsm.CeremonyDeny{Ceremony: o.Ceremony, Denial: sign(l.bob, fsm.DomainDeny)})
	l.wantOutcome(o, fsm.OutcomeDenied)
}
