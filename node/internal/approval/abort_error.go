package approval

import (
	"bytes"
	"crypto/sha256"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// AbortError ends a ceremony: trying again would not help.
type AbortError struct{ Detail string }

func (f *AbortError) Error() string { return "node: ceremony: " + f.Detail }

// HasRotationChain reports whether a node's key changed from one to the other by rotations that were each
// signed with the key before. It relies on these signatures, not on the state. For changes that
// were trimmed (fsm.MaxMemberChanges) it returns false.
func HasRotationChain(view *fsm.View, id dkek.NodeID, from, to dkek.Fingerprint) bool {
	publics := map[dkek.Fingerprint][]byte{}
	for c := range view.MemberChanges(0) {
		if from == to {
			break
		}
		if c.Node != id {
			continue
		}
		if c.Action == fsm.MemberChangeRotate && c.Signed != nil {
			s, err := fsm.VerifyRotation(publics[from], *c.Signed)
			if err == nil && s.Old == from && s.Node == id && bytes.Equal(s.Public, c.Public) {
				from = fsm.FingerprintOf(s.Public)
			}
		}
		publics[c.Fingerprint] = c.Public
	}
	return from == to
}

// HashWithDomain returns SHA-256 of the domain, a zero byte and the content.
func HashWithDomain(domain string, content []byte) dkek.Hash {
	return sha256.Sum256(append([]byte(domain+"\x00"), content...))
}
