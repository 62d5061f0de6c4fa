package client

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"errors"
	"fmt"
	"io"

	"filippo.io/mldsa"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
)

// Key is one version of a remote key. It is a crypto.Signer, and works wherever one is
// accepted as a private key: in crypto/tls, crypto/x509, golang.org/x/crypto/ssh. Safe for
// concurrent use.
type Key struct {
	client   *Client
	ctx      context.Context // for Sign and Decrypt, which get no context from their caller
	info     api.PublicKey
	ref      string // NAME@VERSION
	public   crypto.PublicKey
	batchers *batcherSet
}

// Key looks up the public half of NAME, or of NAME@VERSION. The handle stays with the version
// that is newest at the time of the call. AES keys have no public half: use [Client.Encrypt],
// [Client.Decrypt] and [Client.MAC].
//
// The look-up requires the verb list, in addition to the verbs for the key's operations, such as sign.
//
// ctx limits the look-up only. [Key.WithContext] sets a context for the handle.
func (c *Client) Key(ctx context.Context, name string) (*Key, error) {
	var found api.PublicKey
	if _, err := c.Do(ctx, api.KeyPublic, api.KeyQuery{Key: name}, &found); err != nil {
		return nil, err
	}
	public, err := keytype.ParsePublic(found.Public)
	if err != nil {
		return nil, fmt.Errorf("client: public key of %.140s: %w", name, err)
	}
	ref := fmt.Sprintf("%s@%d", found.Key, found.Version)
	return &Key{client: c, ctx: context.Background(), info: found, ref: ref, public: public, batchers: &batcherSet{}}, nil
}

// WithContext returns a handle whose Sign, and whose Decrypter, run under ctx. It is for
// callers of Sign that pass on no context, such as a TLS server, which can use the context of
// each handshake.
func (k *Key) WithContext(ctx context.Context) *Key {
	other := *k
	other.ctx = ctx
	return &other
}

// Name is the key's name.
func (k *Key) Name() string { return k.info.Key }

// Version is the number of the version, from 1.
func (k *Key) Version() uint64 { return uint64(k.info.Version) }

// Type is the key's type, as "ecdsa-p256".
func (k *Key) Type() string { return k.info.Type }

// Public returns *rsa.PublicKey, *ecdsa.PublicKey, ed25519.PublicKey or *mldsa.PublicKey of filippo.io/mldsa.
func (k *Key) Public() crypto.PublicKey { return k.public }

// Sign signs a digest of opts.HashFunc(). For Ed25519 and ML-DSA, with crypto.Hash(0) or nil, it signs
// the message itself. ECDSA signatures are ASN.1 DER. RSA signs by PKCS #1 v1.5, or by PSS
// where opts are *rsa.PSSOptions. The salt of PSS is as long as the hash, even where
// rsa.PSSSaltLengthAuto asks for the longest. The randomness comes from the device; the
// reader is not used. Sign may take as long as Config.Timeout at each address: see
// [Key.WithContext].
//
// Signatures that share a request cost a node less than half as much. So concurrent calls on
// one handle, and on handles that WithContext made from it, are joined into one request if
// they have the same hash and scheme and two such signatures are already under way. They wait
// until one or both of these are answered, but at most 10 ms. Calls are joined only while the
// node is fast: its last answer took at most 5 ms, plus 0.5 ms for each signature that was
// under way with it. When a caller's context ends, only that caller stops waiting. If a joint
// request is refused, each signature is asked for alone.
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
			return nil, errors.New("client: sign: Ed25519 with a context is not supported")
		}
	case *mldsa.PublicKey:
		if o, ok := opts.(*mldsa.Options); opts.HashFunc() != 0 || ok && o.Context != "" {
			return nil, errors.New("client: sign: ML-DSA signs whole messages, without a context: use crypto.Hash(0)")
		}
	case *rsa.PublicKey, *ecdsa.PublicKey:
		var err error
		if kind.hash, err = hashName(opts.HashFunc()); err != nil {
			return nil, err
		}
		pss, ok := opts.(*rsa.PSSOptions)
		if _, isRSA := public.(*rsa.PublicKey); ok && isRSA {
			if salt := pss.SaltLength; salt != rsa.PSSSaltLengthEqualsHash && salt != rsa.PSSSaltLengthAuto && salt != pss.Hash.Size() {
				return nil, errors.New("client: sign: the salt of PSS must be as long as the hash")
			}
			kind.scheme = api.SchemePSS
		}
	default:
		return nil, fmt.Errorf("client: sign: a %T cannot sign", public)
	}
	return k.batchers.get(k.client, k.ref, kind).sign(k.ctx, digest)
}

func hashName(hash crypto.Hash) (string, error) {
	if name := api.HashName(hash); name != "" {
		return name, nil
	}
	if hash == 0 {
		return "", errors.New("client: name the hash, as crypto.SHA256")
	}
	return "", fmt.Errorf("client: no hash %v: use SHA-256, SHA-384 or SHA-512", hash)
}

var _ crypto.Signer = (*Key)(nil)
