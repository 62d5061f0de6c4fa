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
// If approvals are missing, the approvers get the message as [Approval] says. So they see what
// x509.CreateCertificate and x509.CreateRevocationList are about to issue.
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

// attachMessage sends a request to sign once more, with the bytes that a node has asked for. It returns false if
// there are none to give. The answer does not matter: a node of an earlier version refuses the field, and
// the request works without it.
func (c *Client) attachMessage(ctx context.Context, first *call, request any) bool {
	q, ok := request.(api.SignRequest)
	if pointer, isPointer := request.(*api.SignRequest); isPointer {
		q, ok = *pointer, true
	}
	hash, err := api.HashNamed(q.Hash)
	if !ok || err != nil || len(q.Inputs) != 1 || q.Message != nil {
		return false
	}
	if q.Message = q.Inputs[0]; hash != 0 {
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
