package keyblob

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/big"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// PrivateKey is the plaintext key in a blob (a wrapped key). Its dynamic type is [RSA], [EC], [Ed25519], [MLDSA],
// [AES] or [HMAC], not a pointer to one. These types print as a placeholder and refuse to be marshalled.
//
// All except MLDSA and HMAC have a field Algorithms, which lists the permitted algorithms by their
// one-byte SmartCard-HSM codes. A nil list selects the type's default list, which permits wrapping and
// every operation in docs/format.md. An empty non-nil list is written as empty.
type PrivateKey interface {
	// Type returns the blob type that Wrap writes for this key.
	Type() Type
	// Public returns an *rsa.PublicKey, *ecdsa.PublicKey, ed25519.PublicKey or *mldsa.PublicKey.
	// It returns nil for AES and HMAC keys.
	Public() crypto.PublicKey
	// Wipe overwrites the private parts in place. It cannot erase the internal copies of crypto/rsa.
	Wipe()

	// algorithms returns the algorithm list for the blob's header.
	algorithms() []byte
	// encode validates the key, and appends its size and fields as in the plaintext of a SmartCard-HSM blob.
	encode(w *writer) error
}

// RSA is a two-prime RSA key of 1024 to 4096 bits.
type RSA struct {
	redacted
	Key        *rsa.PrivateKey
	Algorithms []byte
}

// EC is an elliptic-curve key on a NIST curve (P-192 to P-521), a Brainpool curve (P256r1, P384r1 or
// P512r1) or secp256k1.
type EC struct {
	redacted
	Key        *ecdsa.PrivateKey
	Algorithms []byte
	// WholeBytes makes Wrap round the recorded key size up to whole bytes (528 bits for P-521), as some
	// tools and cards do. Unwrap accepts both sizes, and leaves WholeBytes false.
	WholeBytes bool
	// Computed makes Wrap skip the check that the public key matches the private key. Set it only if
	// crypto/ecdsa derived the public key, in GenerateKey or ParseRawPrivateKey. Unwrap leaves it false.
	Computed bool
}

// Ed25519 is an Ed25519 key. Its blob is an extension of this project: no SmartCard-HSM reads it.
type Ed25519 struct {
	redacted
	Key        ed25519.PrivateKey
	Algorithms []byte
}

// AES is an AES key of 16, 24 or 32 bytes.
type AES struct {
	redacted
	Key        []byte
	Algorithms []byte
}

func (RSA) Type() Type     { return TypeRSA }
func (EC) Type() Type      { return TypeEC }
func (Ed25519) Type() Type { return TypeEd25519 }
func (AES) Type() Type     { return TypeAES }

func (k RSA) Public() crypto.PublicKey     { return &k.Key.PublicKey }
func (k EC) Public() crypto.PublicKey      { return &k.Key.PublicKey }
func (k Ed25519) Public() crypto.PublicKey { return k.Key.Public() }
func (AES) Public() crypto.PublicKey       { return nil }

func (k RSA) algorithms() []byte     { return listOrDefault(k.Algorithms, rsaAlgorithms) }
func (k EC) algorithms() []byte      { return listOrDefault(k.Algorithms, ecAlgorithms) }
func (k Ed25519) algorithms() []byte { return listOrDefault(k.Algorithms, ed25519Algorithms) }
func (k AES) algorithms() []byte     { return listOrDefault(k.Algorithms, aesAlgorithms) }

// These are the default algorithm lists. Each ends in 0x92, which permits wrapping. A key whose list
// omits that code can never leave its device.
const (
	rsaAlgorithms     = "\x20\x21\x33\x40\x43\x92" // raw, decrypt, PKCS#1 and PSS with SHA-256, PSS
	ecAlgorithms      = "\x70\x73\x80\x92"         // ECDSA of a hash, with SHA-256, ECDH
	ed25519Algorithms = "\xED\x92"
	aesAlgorithms     = "\x10\x11\x18\x99\x92" // CBC encryption and decryption, CMAC, key derivation
)

func listOrDefault(list []byte, defaultList string) []byte {
	if list == nil {
		return clone([]byte(defaultList))
	}
	return list
}

func (k RSA) Wipe() {
	wipeInts(k.Key.D, k.Key.Precomputed.Dp, k.Key.Precomputed.Dq, k.Key.Precomputed.Qinv)
	wipeInts(k.Key.Primes...)
}

//lint:ignore SA1019 the big.Int must be wiped
func (k EC) Wipe()      { wipeInts(k.Key.D) }
func (k Ed25519) Wipe() { secret.Wipe(k.Key) }
func (k AES) Wipe()     { secret.Wipe(k.Key) }

func wipeInts(numbers ...*big.Int) {
	for _, n := range numbers {
		if n != nil {
			clear(n.Bits())
			n.SetInt64(0)
		}
	}
}

// redacted is embedded in the key types to keep key material out of logs and serialised data. It formats
// as a placeholder and makes encoders fail. It has no fields, so a literal such as EC{Key: k} can omit it.
type redacted struct{}

const redactedText = "[private key]"

var errEncodeRefused = errors.New("keyblob: refused to encode a private key, which would expose it: " +
	"this is a bug in the calling program")

func (redacted) Format(f fmt.State, _ rune)                      { io.WriteString(f, redactedText) }
func (redacted) String() string                                  { return redactedText }
func (redacted) GoString() string                                { return redactedText }
func (redacted) LogValue() slog.Value                            { return slog.StringValue(redactedText) }
func (redacted) MarshalJSON() ([]byte, error)                    { return nil, errEncodeRefused }
func (redacted) MarshalText() ([]byte, error)                    { return nil, errEncodeRefused }
func (redacted) MarshalBinary() ([]byte, error)                  { return nil, errEncodeRefused }
func (redacted) MarshalCBOR() ([]byte, error)                    { return nil, errEncodeRefused }
func (redacted) MarshalYAML() (any, error)                       { return nil, errEncodeRefused }
func (redacted) MarshalXML(*xml.Encoder, xml.StartElement) error { return errEncodeRefused }
func (redacted) GobEncode() ([]byte, error)                      { return nil, errEncodeRefused }

// TypeNameOf returns the name of the hsm.KeyType of key, such as "rsa-2048". If no key type has the
// key's size or curve, the result is empty or a name that package hsm does not recognise.
func TypeNameOf(key PrivateKey) string {
	switch k := key.(type) {
	case RSA:
		return fmt.Sprintf("rsa-%d", k.Key.N.BitLen())
	case EC:
		return keytype.ByCurve(k.Key.Curve).Name
	case Ed25519:
		return keytype.Ed25519
	case MLDSA:
		return keytype.ByMLDSAParameters(k.Parameters).Name
	case AES:
		return fmt.Sprintf("aes-%d", 8*len(k.Key))
	case HMAC:
		return fmt.Sprintf("hmac-%d", 8*len(k.Key))
	}
	return ""
}
