package node

import (
	"context"
	"crypto/tls"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// SetCertificate replaces the certificate chain of NAME@VERSION, or of the newest version of NAME. chain is
// in DER: the key's own certificate, and then the issuer of each. An empty one removes the chain. This takes
// command version 9.
func (n *Node) SetCertificate(ctx context.Context, ref string, chain [][]byte) error {
	return n.keys.SetCertificate(ctx, n.local.SelfCaller(), fsm.RequestID{}, ref, chain)
}

// Certificate returns the chain that [Node.SetCertificate] has stored. It is as current as the result of
// [Node.ShowKey]. If there is none, the error is an [ErrNotFound].
func (n *Node) Certificate(ctx context.Context, ref string) (chain [][]byte, err error) {
	if err := n.keys.CheckReady(); err != nil {
		return nil, err
	}
	view, _ := n.local.BestEffortView(ctx)
	err = n.local.DecideWithRecheck(ctx, view, func(view *fsm.View) error {
		key, version, err := keys.FindVersion(view, ref)
		if err == nil {
			chain, err = keys.CertificateChain(view, key, version.N)
		}
		return err
	})
	if err != nil {
		return nil, operr.Wrap(err, "certificate")
	}
	return chain, nil
}

// TLSCertificate returns this version with its stored chain, for a [tls.Config].
func (k *Key) TLSCertificate(ctx context.Context) (tls.Certificate, error) {
	chain, err := k.node.Certificate(ctx, keys.FormatVersionRef(k.name, uint32(k.version)))
	if err != nil {
		return tls.Certificate{}, err
	}
	return certs.TLSCertificate(k, chain)
}
