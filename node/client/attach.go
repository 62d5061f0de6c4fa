package client

import (
	"bytes"
	"context"
	"crypto"
	"fmt"
	"io"

	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/node/api"
)

// MessageSigner returns the key as a signer that hashes messages itself, and otherwise signs as [Key.Sign] does.
// If approvals are missing, the signer sends the message to the approvers, provided that [Approval].Attach permits it.
// They can then see what x509.CreateCertificate or x509.CreateRevocationList is about to issue.
//
// Key has no SignMessage of its own: x509 and tls would prefer it to the Sign of a type that embeds a Key.
func (k *Key) MessageSigner() crypto.MessageSigner { return messageSigner{k} }

type messageSigner struct{ *Key }

func (k messageSigner) SignMessage(_ io.Reader, message []byte, opts crypto.SignerOpts) ([]byte, error) {
	if opts == nil || opts.HashFunc() == 0 {
		return k.Sign(nil, message, opts)
	}
	digest := tobesigned.SignerInput(opts.HashFunc(), message)
	if digest == nil {
		return nil, fmt.Errorf("client: no hash %v: use SHA-256, SHA-384 or SHA-512", opts.HashFunc())
	}
	return k.WithContext(tobesigned.WithMessage(k.ctx, message)).Sign(nil, digest, opts)
}

// attachMessage resends a signing request together with the unhashed message, which a node has requested for the
// approvers. It returns false if there is no message that it may attach. The response is ignored, because a node of an
// earlier release rejects the field, and the request works without it.
func (c *Client) attachMessage(ctx context.Context, first *call, request any) bool {
	q, ok := request.(api.SignRequest)
	hash, err := api.HashNamed(q.Hash)
	if !ok || err != nil || len(q.Inputs) != 1 || q.Message != nil {
		return false
	}

	// Without a hash function, the input is the message itself.
	q.Message = q.Inputs[0]
	if hash != 0 {
		q.Message = tobesigned.FromContext(ctx)
	}
	if !first.approval.Attach.Permits(q.Message) || !bytes.Equal(tobesigned.SignerInput(hash, q.Message), q.Inputs[0]) {
		return false
	}

	withMessage, err := newCall(ctx, first.route, q)
	if err != nil {
		return false
	}
	withMessage.approval = first.approval
	_, _ = c.runRound(ctx, withMessage, nil, false)
	return true
}
