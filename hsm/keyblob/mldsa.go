package keyblob

import (
	"crypto"
	"fmt"

	"filippo.io/mldsa"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// MLDSA is an ML-DSA key (FIPS 204) as its seed of 32 bytes. Its blob is an extension of this project,
// without an algorithm list.
type MLDSA struct {
	redacted
	Parameters mldsa.Parameters
	Seed       []byte
}

// MLDSAOf returns the seed of an expanded key.
func MLDSAOf(key *mldsa.PrivateKey) MLDSA {
	return MLDSA{Parameters: key.PublicKey().Parameters(), Seed: key.Bytes()}
}

func (MLDSA) Type() Type         { return TypeMLDSA }
func (MLDSA) algorithms() []byte { return nil }
func (k MLDSA) Wipe()            { secret.Wipe(k.Seed) }

// Public returns nil if the key is malformed. The result shares no memory with a private key.
func (k MLDSA) Public() (public crypto.PublicKey) {
	k.Expanded(func(key *mldsa.PrivateKey) (err error) {
		copied, err := mldsa.NewPublicKey(k.Parameters, key.PublicKey().Bytes())
		if err == nil {
			public = copied
		}
		return err
	})
	return public
}

// Expanded calls use with the whole key, and overwrites that afterwards. It takes about 90 KiB, so it is not kept.
func (k MLDSA) Expanded(use func(*mldsa.PrivateKey) error) error {
	key, err := mldsa.NewPrivateKey(k.Parameters, k.Seed)
	if err != nil {
		return fmt.Errorf("%w: %v", ErrMalformed, err)
	}
	defer func() { *key = mldsa.PrivateKey{} }()
	return use(key)
}

func (k MLDSA) encode(w *writer) error {
	bits := keytype.ByMLDSAParameters(k.Parameters).Bits
	if bits == 0 || len(k.Seed) != mldsa.PrivateKeySize {
		return fmt.Errorf("%w: no parameter set, or a seed of %d bytes", ErrMalformed, len(k.Seed))
	}
	w.uint16(bits)
	w.raw(k.Seed)
	return nil
}

func decodeMLDSA(r *reader, bits int) (PrivateKey, error) {
	keyType := keytype.BySize(keytype.MLDSA, bits)
	if keyType.Name == "" {
		return nil, fmt.Errorf("%w: size %d", ErrUnsupported, bits)
	}
	seed := r.raw(mldsa.PrivateKeySize, "seed")
	if err := r.checkPadding(); err != nil {
		return nil, err
	}
	return MLDSA{Parameters: keyType.Parameters, Seed: clone(seed)}, nil
}
