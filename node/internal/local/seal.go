package local

import (
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// Sealed says why the node is sealed, or nil.
func (n *Node) Sealed() error {
	if err := n.whySealed.Load(); err != nil {
		return *err
	}
	return nil
}

// RemainSealed records why the node is sealed, and returns that as an [ErrSealed].
func (n *Node) RemainSealed(why error) error {
	if !errors.Is(why, ErrSealed) {
		why = fmt.Errorf("%w: %w", ErrSealed, why)
	}
	n.whySealed.Store(&why)
	return why
}

// Unseal ends the sealed state. All parts of the node must exist by then, since callers reach them from now on.
func (n *Node) Unseal() { n.whySealed.Store(nil) }

// UseSeal gives the node its seal secret. The node owns it from here on, and never hands it out.
func (n *Node) UseSeal(seal *secret.Bytes) { n.seal.Store(seal) }

// HasSeal reports whether UseSeal was called.
func (n *Node) HasSeal() bool { return n.seal.Load() != nil }

// SealIs reports whether a secret is the node's seal secret.
func (n *Node) SealIs(other *secret.Bytes) bool { return n.seal.Load().Equal(other) }

// Box derives the box that seals what one purpose keeps on disk.
func (n *Node) Box(purpose string) (*secret.Box, error) {
	return secret.NewBox(n.seal.Load(), purpose)
}

// FinishReseal reseals the identity, which is the last file, and makes a copy of r.Next the node's seal secret.
func (n *Node) FinishReseal(r *Resealing) error {
	n.identityMu.Lock()
	defer n.identityMu.Unlock()
	if err := r.Identity(); err != nil {
		return err
	}
	n.seal.Swap(r.Next.Clone()).Wipe()
	return nil
}

// WipeSeal wipes the seal secret, if the node has one. It is the last step of closing.
func (n *Node) WipeSeal() { n.seal.Load().Wipe() }
