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

// PrivateKey is the key in a blob: exactly one of [RSA], [EC], [Ed25519], [MLDSA], [AES] and [HMAC],
// by value. None of them can be printed or encoded.
//
// Each has the key and its algorithm list, coded as a SmartCard-HSM codes it. A nil list
// is the default list of the type, which allows every use in docs/format.md, and
// wrapping. An empty list is written as empty.
type PrivateKey interface {
	// Type is the type that Wrap writes for this key.
	Type() Type
	// Public returns *rsa.PublicKey, *ecdsa.PublicKey, ed25519.PublicKey or *mldsa.PublicKey; nil for AES and HMAC.
	Public() crypto.PublicKey
	// Wipe overwrites the private parts in place. It cannot reach the copies that
	// crypto/rsa keeps.
	Wipe()

	algorithms() []byte
	encode(w *writer) error
}

// RSA is an RSA key with two primes, 1024 to 4096 bits.
type RSA struct {
	redacted
	Key        *rsa.PrivateKey
	Algorithms []byte
}

// EC is a key on P-224, P-256, P-384 or P-521.
type EC struct {
	redacted
	Key        *ecdsa.PrivateKey
	Algorithms []byte
	// WholeBytes makes Wrap name the size of the field in whole bytes: 528 bits for P-521, as some
	// tools and cards do. Unwrap reads both sizes, and leaves it false.
	WholeBytes bool
	// Computed says that crypto/ecdsa has computed the public key from the private key, in GenerateKey or
	// ParseRawPrivateKey. Wrap then does not compute it again. Unwrap leaves it false.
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

// The default lists. Each ends in 92: a key whose list lacks 92 can never leave its device.
const (
	rsaAlgorithms     = "\x20\x21\x33\x40\x43\x92" // raw, decrypt, PKCS#1 and PSS with SHA-256, PSS
	ecAlgorithms      = "\x70\x73\x80\x92"         // ECDSA of a hash, with SHA-256, ECDH
	ed25519Algorithms = "\xED\x92"
	aesAlgorithms     = "\x10\x11\x18\x99\x92" // CBC both ways, CMAC, derive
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

// redacted makes the key types refuse every formatter and encoder. The key types embed it
// for its methods. Its name is not exported, so a key is still written as EC{Key: k}.
type redacted struct{}

const redactedText = "[private key]"

var errEncodeRefused = errors.New("keyblob: refused to encode a private key")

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

// TypeNameOf returns the name of a key's type as hsm.KeyType has it. For a size or curve that
// is no type, the name is one that hsm does not know.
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
