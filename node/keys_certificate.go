package node

import (
	"context"
	"crypto/tls"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// SetCertificate replaces the certificate chain of a key version. ref is NAME@VERSION, or NAME for the newest
// version. chain holds DER certificates, starting with the key's own, each followed by its issuer. An empty chain
// removes the stored one. SetCertificate requires command version 9.
func (n *Node) SetCertificate(ctx context.Context, ref string, chain [][]byte) error {
	return n.keys.Load().SetCertificate(ctx, n.local.SelfCaller(), fsm.RequestID{}, ref, chain)
}

// Certificate returns the chain stored by [Node.SetCertificate]. The result is as up to date as that of
// [Node.ShowKey]. If there is no chain, the error matches [ErrNotFound].
func (n *Node) Certificate(ctx context.Context, ref string) (chain [][]byte, err error) {
	if err := n.keys.Load().CheckReady(); err != nil {
		return nil, err
	}
	// The view is usable even without a quorum. If the lookup fails in a way that a stale view could explain,
	// DecideWithRecheck repeats it on the latest state.
	view, _ := n.local.BestEffortView(ctx)
	err = n.local.DecideWithRecheck(ctx, view, func(view *fsm.View) error {
		key, version, err := keys.FindVersion(view, ref)
		if err != nil {
			return err
		}
		chain, err = keys.CertificateChain(view, key, version.N)
		return err
	})
	if err != nil {
		return nil, operr.Wrap(err, "certificate")
	}
	return chain, nil
}

// TLSCertificate returns k with its stored certificate chain, for use in a [tls.Config].
func (k *Key) TLSCertificate(ctx context.Context) (tls.Certificate, error) {
	chain, err := k.node.Certificate(ctx, keys.FormatVersionRef(k.name, uint32(k.version)))
	if err != nil {
		return tls.Certificate{}, err
	}
	return certs.TLSCertificate(k, chain)
}
