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

// SignMessage implements crypto.MessageSigner. Key.Sign receives only the digest, so SignMessage stores the message
// in the context, where attachMessage finds it.
func (k messageSigner) SignMessage(_ io.Reader, message []byte, opts crypto.SignerOpts) ([]byte, error) {
	if opts == nil || opts.HashFunc() == 0 {
		return k.Sign(nil, message, opts)
	}
	digest := tobesigned.SignerInput(opts.HashFunc(), message)
	if digest == nil {
		return nil, fmt.Errorf("client: unsupported hash %v: use SHA-256, SHA-384 or SHA-512", opts.HashFunc())
	}
	return k.WithContext(tobesigned.WithMessage(k.ctx, message)).Sign(nil, digest, opts)
}

// attachMessage resends a signing request together with the unhashed message, which a node has requested for the
// approvers. It returns false if there is no message that it may attach. The response is ignored, because the request
// can also be approved without the message.
func (c *Client) attachMessage(ctx context.Context, original *call, request any) bool {
	signing, ok := request.(api.SignRequest)
	hash, err := api.HashNamed(signing.Hash)
	if !ok || err != nil || len(signing.Inputs) != 1 || signing.Message != nil {
		return false
	}

	// Without a hash function, the input is the message itself. Otherwise the input must be the message's digest.
	input := signing.Inputs[0]
	message := input
	if hash != 0 {
		message = tobesigned.FromContext(ctx)
	}
	if !original.approval.Attach.Permits(message) || !bytes.Equal(tobesigned.SignerInput(hash, message), input) {
		return false
	}

	signing.Message = message
	withMessage, err := newCall(ctx, original.route, signing)
	if err != nil {
		return false
	}
	withMessage.approval = original.approval
	_, _ = c.runRound(ctx, withMessage, nil, firstRound)
	return true
}
