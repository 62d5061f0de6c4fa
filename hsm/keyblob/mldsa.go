package keyblob

import (
	"crypto"
	"crypto/mldsa"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// MLDSA is an ML-DSA key (FIPS 204), represented by its 32-byte seed. Its blob is this project's extension of
// the SmartCard-HSM format, and has no list of permitted algorithms.
type MLDSA struct {
	redacted
	Parameters mldsa.Parameters
	Seed       []byte
}

// MLDSAOf converts an expanded private key to its seed form.
func MLDSAOf(key *mldsa.PrivateKey) MLDSA {
	return MLDSA{Parameters: key.PublicKey().Parameters(), Seed: key.Bytes()}
}

func (MLDSA) Type() Type         { return TypeMLDSA }
func (MLDSA) algorithms() []byte { return nil }
func (k MLDSA) Wipe()            { secret.Wipe(k.Seed) }

// Public returns the *mldsa.PublicKey, or nil if k is malformed. The result shares no memory with a private key.
func (k MLDSA) Public() (public crypto.PublicKey) {
	// The public key is copied because Expanded overwrites key. After any error, public is still nil.
	_ = k.Expanded(func(key *mldsa.PrivateKey) error {
		copied, err := mldsa.NewPublicKey(k.Parameters, key.PublicKey().Bytes())
		if err == nil {
			public = copied
		}
		return err
	})
	return public
}

// Expanded expands the seed into the full private key, calls use with it, and then overwrites it.
// The expanded key is not cached because it occupies about 90 KiB.
func (k MLDSA) Expanded(use func(*mldsa.PrivateKey) error) error {
	key, err := mldsa.NewPrivateKey(k.Parameters, k.Seed)
	if err != nil {
		return fmt.Errorf("%w: %v", ErrMalformed, err)
	}
	defer func() { *key = mldsa.PrivateKey{} }()
	return use(key)
}

// encode appends the size of the public key in bits, which identifies the parameter set, and then the seed.
func (k MLDSA) encode(w *writer) error {
	bits := keytype.ByMLDSAParameters(k.Parameters).Bits
	if bits == 0 || len(k.Seed) != mldsa.PrivateKeySize {
		return fmt.Errorf("%w: no parameter set, or a seed of %d bytes", ErrMalformed, len(k.Seed))
	}
	w.uint16(bits)
	w.raw(k.Seed)
	return nil
}

// decodeMLDSA reverses MLDSA.encode. The caller has already read bits from r.
func decodeMLDSA(r *reader, bits int) (PrivateKey, error) {
	keyType := keytype.BySize(keytype.MLDSA, bits)
	if keyType.Name == "" {
		return nil, fmt.Errorf("%w: size %d", ErrUnsupported, bits)
	}
	seed := r.raw(mldsa.PrivateKeySize, "seed")
	if err := r.checkPadding(); err != nil { // also reports a failed read
		return nil, err
	}
	return MLDSA{Parameters: keyType.Parameters, Seed: clone(seed)}, nil
}
