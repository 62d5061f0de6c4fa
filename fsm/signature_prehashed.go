package fsm

import (
	"crypto"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"slices"
)

// PrehashedSince is the first command version whose log can have the signatures of [SignPrehashed].
// Only a [Recover] can have them earlier.
const PrehashedSince = 11

// prehashedTag begins such a signature. Other Ed25519 signatures are one byte shorter, and those of ECDSA begin with 0x30.
const prehashedTag = 2

// SignPrehashed is [SignMessage] for an Ed25519 key on a smart card, which signs only short messages. The key signs
// the domain and the SHA-256 of the message: 57 bytes at most. It is for what operators and approvers sign.
func SignPrehashed(signer crypto.Signer, domain Domain, message []byte) ([]byte, error) {
	if _, ok := signer.Public().(ed25519.PublicKey); !ok || !domain.isSignedByPeople() {
		return nil, fmt.Errorf("fsm: sign %s: a prehashed signature is for the Ed25519 key of an operator or approver", domain)
	}
	signature, err := crypto.SignMessage(signer, rand.Reader, prehashedSigningInput(domain, message), crypto.Hash(0))
	if err != nil {
		return nil, fmt.Errorf("fsm: sign %s: %w", domain, err)
	}
	return append([]byte{prehashedTag}, signature...), nil
}

func (d Domain) isSignedByPeople() bool {
	return d == DomainApproval || d == DomainDeny || d == DomainRecover || d == DomainDevice
}

// prehashedSigningInput returns the bytes that the key signs. They begin otherwise than all that [signed] returns.
func prehashedSigningInput(domain Domain, message []byte) []byte {
	digest := sha256.Sum256(message)
	return append([]byte("keycustodian v2 "+domain+"\x00"), digest[:]...)
}

// IsPrehashed reports whether the signature has the form that [SignPrehashed] makes.
func (a Approval) IsPrehashed() bool { return isPrehashed(a.Signature) }

func isPrehashed(signature []byte) bool {
	return len(signature) == 1+ed25519.SignatureSize && signature[0] == prehashedTag
}

// supportedSignature returns the signature of an approval that a command brings into the log. Below [PrehashedSince] it
// returns none for a prehashed one, so that this build refuses the command exactly as older builds do.
func (t *txn) supportedSignature(a Approval) []byte {
	if t.clusterVersion() < PrehashedSince && isPrehashed(a.Signature) {
		return nil
	}
	return a.Signature
}

// stripUnsupportedSignatures is supportedSignature for several approvals.
func (t *txn) stripUnsupportedSignatures(approvals []Approval) []Approval {
	approvals = slices.Clone(approvals)
	for i, a := range approvals {
		approvals[i].Signature = t.supportedSignature(a)
	}
	return approvals
}
