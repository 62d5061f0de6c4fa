package fsm

import (
	"crypto"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"slices"
)

// Ed25519 signs a whole message, but a smart card that holds an operator's key may accept only a few
// hundred bytes. For such keys there is a second form of signature, the prehashed one, in which the
// key signs the SHA-256 of the message. It is an ordinary Ed25519 signature (not Ed25519ph) preceded
// by a tag byte. [VerifyMessage] accepts both forms for the statements that people sign.

// prehashedSince is the first command version in which commands can contain prehashed signatures. The
// exception is [Recover], which can contain them at any version.
const prehashedSince = 11

// prehashedTag is the first byte of a prehashed signature. The form is unambiguous, because a plain
// Ed25519 signature is one byte shorter, and an ECDSA signature begins with 0x30.
const prehashedTag = 2

// SignPrehashed is like [SignMessage], but creates a prehashed signature. The input to the signer is
// at most 57 bytes long, whatever the length of message.
//
// The signer must have an Ed25519 key, and domain must be one under which operators or approvers sign.
func SignPrehashed(signer crypto.Signer, domain Domain, message []byte) ([]byte, error) {
	if _, ok := signer.Public().(ed25519.PublicKey); !ok || !domain.isSignedByPeople() {
		return nil, fmt.Errorf(
			"fsm: sign %s: a prehashed signature requires the Ed25519 key of an operator or approver", domain)
	}
	// crypto.Hash(0) selects plain Ed25519.
	signature, err := crypto.SignMessage(signer, rand.Reader, prehashedSigningInput(domain, message), crypto.Hash(0))
	if err != nil {
		return nil, fmt.Errorf("fsm: sign %s: %w", domain, err)
	}
	return append([]byte{prehashedTag}, signature...), nil
}

// isSignedByPeople reports whether the statements of the domain are signed by operators or approvers,
// as opposed to nodes.
func (d Domain) isSignedByPeople() bool {
	switch d {
	case DomainApproval, DomainDeny, DomainRecover, DomainRestore, DomainDevice:
		return true
	}
	return false
}

// prehashedSigningInput returns the bytes that the key signs for a prehashed signature. Their prefix
// has "v2" where that of [signingInput] has "v1", so a signature of one form cannot be passed off as
// a signature of the other.
func prehashedSigningInput(domain Domain, message []byte) []byte {
	digest := sha256.Sum256(message)
	return append([]byte("keycustodian v2 "+domain+"\x00"), digest[:]...)
}

// TakesPrehashed reports whether the cluster's command version accepts approvals that [SignPrehashed] has created.
func (v *View) TakesPrehashed() bool { return v.clusterVersion() >= prehashedSince }

func isPrehashed(signature []byte) bool {
	return len(signature) == 1+ed25519.SignatureSize && signature[0] == prehashedTag
}

// supportedSignature returns the signature of an approval in a command, or nil if the signature is
// prehashed and the cluster's command version is below [prehashedSince].
//
// Such a cluster may have members with older builds, which refuse a prehashed signature as invalid. All
// members must reach the same state, so this build has to refuse it too. The caller goes on to verify
// the nil signature, which fails with the same error as in those builds.
func (t *txn) supportedSignature(approval Approval) []byte {
	if !t.TakesPrehashed() && isPrehashed(approval.Signature) {
		return nil
	}
	return approval.Signature
}

// stripUnsupportedSignatures returns a copy of approvals in which each signature is replaced by the
// result of [txn.supportedSignature].
func (t *txn) stripUnsupportedSignatures(approvals []Approval) []Approval {
	approvals = slices.Clone(approvals)
	for i, approval := range approvals {
		approvals[i].Signature = t.supportedSignature(approval)
	}
	return approvals
}
