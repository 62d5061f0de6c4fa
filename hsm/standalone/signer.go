package standalone

import (
	"context"
	"crypto"
	"crypto/ed25519"
	"crypto/mldsa"
	"crypto/rsa"
	"fmt"
	"io"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/signature"
)

// NewSigner returns a [crypto.Signer] for a key pair that the device's Generate, Unwrap or List has returned. The
// device must be logged in, and ctx applies to every signature. The signer is safe for concurrent use.
//
// RSA keys sign with PKCS #1 v1.5, or with PSS if the options are [*rsa.PSSOptions]. The salt is always as long as the
// hash. Ed25519 and ML-DSA keys sign the message itself, without a context string. Each signature is verified
// against key.Public before it is returned, so signing fails if the slot now has a different key.
func NewSigner(ctx context.Context, device hsm.Device, key hsm.Object) (crypto.Signer, error) {
	if key.Public == nil || defaultSchemes[key.Type.Family()] == "" {
		return nil, fmt.Errorf("standalone: slot %d has no supported key pair with a known public key: "+
			"pass a key pair that Generate, Unwrap or List has returned", key.Slot)
	}
	return &signer{ctx, device, key}, nil
}

var defaultSchemes = map[hsm.Family]hsm.Scheme{
	hsm.FamilyRSA: hsm.PKCS1v15, hsm.FamilyEC: hsm.ECDSA, hsm.FamilyEd25519: hsm.EdDSA, hsm.FamilyMLDSA: hsm.MLDSA,
}

type signer struct {
	ctx    context.Context
	device hsm.Device
	key    hsm.Object
}

func (s *signer) Public() crypto.PublicKey { return s.key.Public }

func (s *signer) Sign(_ io.Reader, input []byte, opts crypto.SignerOpts) ([]byte, error) {
	options := hsm.SignOptions{Scheme: defaultSchemes[s.key.Type.Family()]}
	if opts != nil {
		options.Hash = opts.HashFunc()
	}
	supported := true
	switch o := opts.(type) {
	case *ed25519.Options:
		supported = o.Context == ""
	case *mldsa.Options:
		supported = o.Context == ""
	case *rsa.PSSOptions:
		options.Scheme = hsm.PSS
		salt := o.SaltLength
		supported = salt == rsa.PSSSaltLengthAuto || salt == rsa.PSSSaltLengthEqualsHash || salt == len(input)
	}
	if !supported {
		return nil, fmt.Errorf("standalone: sign with a context string or a custom salt length: %w", hsm.ErrUnsupported)
	}
	signed, err := s.device.Sign(s.ctx, s.key.Slot, input, options)
	if err != nil {
		return nil, err
	}
	if !signature.Verify(s.key.Public, input, signed, options.Hash, options.Scheme == hsm.PSS) {
		return nil, fmt.Errorf("standalone: the signature from slot %d does not match the public key: "+
			"list the device's keys again, because the slot may now contain a different key", s.key.Slot)
	}
	return signature.Normalise(s.key.Type, signed), nil
}
