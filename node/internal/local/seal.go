package local

import (
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// SealedErr says why the node is sealed, or nil.
func (n *Node) SealedErr() error {
	if err := n.sealedErr.Load(); err != nil {
		return *err
	}
	return nil
}

// MarkSealed records why the node is sealed, and returns that as an [ErrSealed].
func (n *Node) MarkSealed(why error) error {
	if !errors.Is(why, ErrSealed) {
		why = fmt.Errorf("%w: %w", ErrSealed, why)
	}
	n.sealedErr.Store(&why)
	return why
}

// MarkUnsealed ends the sealed state. All parts of the node must exist by then, since callers reach them from now on.
func (n *Node) MarkUnsealed() { n.sealedErr.Store(nil) }

// SetSealSecret gives the node its seal secret. The node owns it from here on, and never hands it out.
func (n *Node) SetSealSecret(seal *secret.Bytes) { n.sealSecret.Store(seal) }

// HasSealSecret reports whether SetSealSecret was called.
func (n *Node) HasSealSecret() bool { return n.sealSecret.Load() != nil }

// SealSecretEquals reports whether a secret is the node's seal secret.
func (n *Node) SealSecretEquals(other *secret.Bytes) bool { return n.sealSecret.Load().Equal(other) }

// DeriveBox derives the box that seals what one purpose keeps on disk.
func (n *Node) DeriveBox(purpose string) (*secret.Box, error) {
	return secret.NewBox(n.sealSecret.Load(), purpose)
}

// FinishReseal reseals the identity, which is the last file, and makes a copy of r.Next the node's seal secret.
func (n *Node) FinishReseal(r *Resealer) error {
	n.identityMu.Lock()
	defer n.identityMu.Unlock()
	if err := r.ResealIdentity(); err != nil {
		return err
	}
	n.sealSecret.Swap(r.NewSecret.Clone()).Wipe()
	return nil
}

// WipeSealSecret wipes the seal secret, if the node has one. It is the last step of closing.
func (n *Node) WipeSealSecret() { n.sealSecret.Load().Wipe() }
