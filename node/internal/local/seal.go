package local

import (
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// A node encrypts the secrets in its data directory, such as its node key and its share of the
// DKEK, under a seal secret that is supplied from outside at each start. The node is called sealed
// until it has obtained that secret and opened its identity and its device with it.

// SealedErr returns the reason why the node is sealed, which matches [ErrSealed]. It returns nil if
// the node is unsealed.
func (n *Node) SealedErr() error {
	if err := n.sealedErr.Load(); err != nil {
		return *err
	}
	return nil
}

// MarkSealed records err as the reason why the node is sealed. It wraps err in [ErrSealed] if
// necessary, and returns the error that [Node.SealedErr] reports from now on.
func (n *Node) MarkSealed(err error) error {
	if !errors.Is(err, ErrSealed) {
		err = fmt.Errorf("%w: %w", ErrSealed, err)
	}
	n.sealedErr.Store(&err)
	return err
}

// MarkUnsealed records that the node is no longer sealed. From then on, requests can reach the node's
// components, so the caller must construct the components first. The replicated log need not be open
// yet.
func (n *Node) MarkUnsealed() { n.sealedErr.Store(nil) }

// SetSealSecret sets the node's seal secret. The node takes ownership of it. Components do not read
// the secret, but obtain a cipher from [Node.DeriveBox] instead.
func (n *Node) SetSealSecret(sealSecret *secret.Bytes) { n.sealSecret.Store(sealSecret) }

// HasSealSecret reports whether [Node.SetSealSecret] has been called.
func (n *Node) HasSealSecret() bool { return n.sealSecret.Load() != nil }

// SealSecretEquals reports whether other is equal to the node's seal secret.
func (n *Node) SealSecretEquals(other *secret.Bytes) bool { return n.sealSecret.Load().Equal(other) }

// DeriveBox returns an authenticated cipher for data on disk, whose key is derived from the seal
// secret and purpose. Each kind of data has its own purpose, such as [NodeKeyPurpose].
func (n *Node) DeriveBox(purpose string) (*secret.Box, error) {
	return secret.NewBox(n.sealSecret.Load(), purpose)
}

// FinishReseal completes a change of the seal secret, after all other files have been re-encrypted.
// It re-encrypts the identity file, replaces the node's seal secret with a copy of r.NewSecret, and
// wipes the old secret.
func (n *Node) FinishReseal(r *Resealer) error {
	// The lock keeps UpdateIdentity from rewriting the file under the old secret in between.
	n.identityMu.Lock()
	defer n.identityMu.Unlock()
	if err := r.ResealIdentity(); err != nil {
		return err
	}
	oldSecret := n.sealSecret.Swap(r.NewSecret.Clone())
	oldSecret.Wipe()
	return nil
}

// WipeSealSecret erases the seal secret from memory, if the node has one. It must not be called
// while a component still needs the secret.
func (n *Node) WipeSealSecret() { n.sealSecret.Load().Wipe() }
