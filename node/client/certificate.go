package client

import (
	"context"
	"crypto/tls"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/api"
)

// SetCertificate replaces the certificate chain of NAME@VERSION, or of the newest version of NAME. chain holds DER
// certificates, starting with the key's own, each followed by its issuer's. An empty chain removes the stored one.
func (c *Client) SetCertificate(ctx context.Context, name string, chain [][]byte) (api.Key, error) {
	return c.KeyCertificateSet(ctx, api.KeyCertificateRequest{Key: name, Chain: append([][]byte{}, chain...)})
}

// Certificate returns the chain that SetCertificate has stored. If there is none, the error has the code
// [api.CodeNotFound].
func (c *Client) Certificate(ctx context.Context, name string) ([][]byte, error) {
	found, err := c.KeyCertificateShow(ctx, api.KeyQuery{Key: name})
	return found.Chain, err
}

// TLSCertificate returns this key version with its stored chain, for use in a [tls.Config]. ctx applies only to
// fetching the chain.
func (k *Key) TLSCertificate(ctx context.Context) (tls.Certificate, error) {
	chain, err := k.client.Certificate(ctx, k.ref)
	if err != nil {
		return tls.Certificate{}, err
	}
	certificate, err := certs.TLSCertificate(k, chain)
	if err != nil {
		return certificate, fmt.Errorf("client: certificate of %s: %w", k.ref, err)
	}
	return certificate, nil
}
