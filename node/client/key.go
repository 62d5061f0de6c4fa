package client

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/mldsa"
	"crypto/rsa"
	"errors"
	"fmt"
	"io"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
)

// Key is a handle to one version of a key in the cluster. It implements crypto.Signer, so it can serve as the
// private key in crypto/tls, crypto/x509 and golang.org/x/crypto/ssh. It is safe for concurrent use.
type Key struct {
	client   *Client
	ctx      context.Context // for Sign and Decrypt, which get no context from their caller
	info     api.PublicKey
	ref      string // NAME@VERSION
	public   crypto.PublicKey
	batchers *batcherSet
}

// Key fetches the public key of NAME or NAME@VERSION, and returns a handle. Without a version, the handle is
// bound to the version that is newest at the time of the call. AES keys have no public key: use
// [Client.Encrypt], [Client.Decrypt] and [Client.MAC] for them.
//
// The caller needs permission for the verb "list", in addition to the verbs for its operations, such as "sign".
//
// ctx applies only to the lookup. [Key.WithContext] sets a context for the handle.
func (c *Client) Key(ctx context.Context, name string) (*Key, error) {
	var found api.PublicKey
	if _, err := c.Do(ctx, api.KeyPublic, api.KeyQuery{Key: name}, &found); err != nil {
		return nil, err
	}
	return c.NewKey(context.Background(), found)
}

// NewKey returns a handle to a key version whose public key is already known, without a request. The handle uses ctx
// for its operations. The handle of a symmetric key has no public key, and cannot sign or decrypt.
func (c *Client) NewKey(ctx context.Context, found api.PublicKey) (key *Key, err error) {
	ref := fmt.Sprintf("%s@%d", found.Key, found.Version)
	key = &Key{client: c, ctx: ctx, info: found, ref: ref, batchers: &batcherSet{}}
	if keytype.ByName(found.Type).Symmetric() {
		return key, nil
	}
	if key.public, err = keytype.ParsePublic(found.Public); err != nil {
		return nil, fmt.Errorf("client: cannot parse the public key of %.140s: %w", found.Key, err)
	}
	return key, nil
}

// WithContext returns a copy of the handle that uses ctx for signing and decryption, since crypto.Signer and
// crypto.Decrypter accept no context. For example, a TLS server can pass the context of each handshake.
func (k *Key) WithContext(ctx context.Context) *Key {
	other := *k
	other.ctx = ctx
	return &other
}

// Name returns the key's name, without the version.
func (k *Key) Name() string { return k.info.Key }

// Version returns the number of the key version. The first version is 1.
func (k *Key) Version() uint64 { return uint64(k.info.Version) }

// Type returns the key's type, such as "ecdsa-p256".
func (k *Key) Type() string { return k.info.Type }

// Public returns *rsa.PublicKey, *ecdsa.PublicKey, ed25519.PublicKey or *mldsa.PublicKey of crypto/mldsa, or nil for a
// symmetric key.
func (k *Key) Public() crypto.PublicKey { return k.public }

// Sign signs a digest that was computed with opts.HashFunc(). For Ed25519 and ML-DSA, pass the message itself,
// with crypto.Hash(0) or nil as opts. ECDSA signatures are encoded in ASN.1 DER. RSA keys use PKCS #1 v1.5, or
// PSS if opts is an *rsa.PSSOptions. The PSS salt is as long as the hash, even with rsa.PSSSaltLengthAuto. The
// device provides the randomness, so the reader is ignored. Sign may take up to Config.Timeout at each address.
// Use [Key.WithContext] to set a deadline.
//
// Sign batches concurrent calls, because signatures that share a request cost a node less than half as much.
// A call waits to join a batch if all of these conditions hold:
//
//   - Two signatures with the same hash and scheme are already in flight on the handle or its WithContext copies.
//   - The node is fast: its last response took at most 5 ms, plus 0.5 ms for each signature in flight.
//   - The call does not use [WithApproval], and the client is not [InProcess].
//
// The batch is sent once fewer signatures are in flight, or after 10 ms at the latest. Cancelling a context
// affects only its own call. If the node rejects a batch, each call is retried separately.
func (k *Key) Sign(_ io.Reader, digest []byte, opts crypto.SignerOpts) ([]byte, error) {
	if opts == nil {
		opts = crypto.Hash(0)
	}
	var kind signKind
	switch public := k.public.(type) {
	case ed25519.PublicKey:
		if opts.HashFunc() != 0 {
			return nil, errors.New("client: sign: Ed25519 signs whole messages, not digests: use crypto.Hash(0)")
		}
		if o, ok := opts.(*ed25519.Options); ok && o.Context != "" {
			return nil, errors.New("client: sign: Ed25519 with a context is not supported: " +
				"leave Options.Context empty")
		}
	case *mldsa.PublicKey:
		if o, ok := opts.(*mldsa.Options); opts.HashFunc() != 0 || (ok && o.Context != "") {
			return nil, errors.New("client: sign: ML-DSA signs whole messages, without a context: use crypto.Hash(0)")
		}
	case *rsa.PublicKey, *ecdsa.PublicKey:
		var err error
		if kind.hash, err = hashName(opts.HashFunc()); err != nil {
			return nil, err
		}
		pss, ok := opts.(*rsa.PSSOptions)
		if _, isRSA := public.(*rsa.PublicKey); ok && isRSA {
			if salt := pss.SaltLength; salt != rsa.PSSSaltLengthEqualsHash && salt != rsa.PSSSaltLengthAuto &&
				salt != pss.Hash.Size() {
				return nil, errors.New("client: sign: the PSS salt must be as long as the hash: " +
					"use rsa.PSSSaltLengthEqualsHash")
			}
			kind.scheme = api.SchemePSS
		}
	default:
		return nil, fmt.Errorf("client: sign: a key of type %s cannot sign", k.Type())
	}
	return k.batchers.get(k.client, k.ref, kind).sign(k.ctx, digest)
}

func hashName(hash crypto.Hash) (string, error) {
	if name := api.HashName(hash); name != "" {
		return name, nil
	}
	if hash == 0 {
		return "", errors.New("client: a hash function is required, such as crypto.SHA256")
	}
	return "", fmt.Errorf("client: unsupported hash %v: use SHA-256, SHA-384 or SHA-512", hash)
}

var _ crypto.Signer = (*Key)(nil)
