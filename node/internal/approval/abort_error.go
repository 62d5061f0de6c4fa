package approval

import (
	"bytes"
	"crypto/sha256"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// An AbortError is a permanent failure in a step of a ceremony. A node normally retries a failed step
// until the ceremony expires. After an AbortError it closes the ceremony as failed instead, if its role
// in the ceremony allows that (see [fsm.Ceremony.MayGiveUp]).
type AbortError struct {
	Detail string // the explanation for operators, which is recorded with the ceremony's outcome
}

func (e *AbortError) Error() string { return "node: ceremony: " + e.Detail }

// HasRotationChain reports whether the member with the given ID got from the node key oldKey to the
// node key newKey through zero or more rotations. In a rotation, a member replaces its own node key.
//
// Each rotation must be signed with the key that it replaces, so a malicious leader cannot forge a
// chain. The rotations, and the public keys that verify them, come from the membership history. That
// history retains only [fsm.MaxMemberChanges] entries. A chain cannot be verified once one of its
// rotations, or the entry with the public key of oldKey, has been evicted. The result is then false.
func HasRotationChain(view *fsm.View, id dkek.NodeID, oldKey, newKey dkek.Fingerprint) bool {
	current := oldKey                           // the end of the chain so far
	publicKeys := map[dkek.Fingerprint][]byte{} // the member's keys that the history has shown so far
	for change := range view.MemberChanges(0 /* from the oldest */) {
		if current == newKey {
			break
		}
		if change.Node != id {
			continue
		}
		if isSignedRotation(change, current, publicKeys[current]) {
			current = fsm.FingerprintOf(change.Public)
		}
		publicKeys[change.Fingerprint] = change.Public
	}
	return current == newKey
}

// isSignedRotation reports whether change replaces the given old key of its member with change.Public,
// and carries the old key's signature on that.
func isSignedRotation(change *fsm.MemberChange, oldFingerprint dkek.Fingerprint, oldPublic []byte) bool {
	if change.Action != fsm.MemberChangeRotate || change.Signed == nil {
		return false
	}
	rotation, err := fsm.VerifyRotation(oldPublic, *change.Signed)
	if err != nil {
		return false
	}
	return rotation.Old == oldFingerprint && rotation.Node == change.Node && bytes.Equal(rotation.Public, change.Public)
}

// HashWithDomain returns the SHA-256 hash of domain, a zero byte and content. The domain separates the
// hashes that are computed for different purposes.
func HashWithDomain(domain string, content []byte) dkek.Hash {
	return sha256.Sum256(append([]byte(domain+"\x00"), content...))
}
