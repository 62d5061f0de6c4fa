package dkek

import (
	"crypto/hpke"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// Shares travel between nodes encrypted with HPKE (RFC 9180). The receiving node generates a
// short-lived [RecipientKey] and publishes its [PublicKey]. The key determines the cipher suite, so
// there is no negotiation.

// A Suite is an HPKE cipher suite, specified by the IANA identifiers of its algorithms. The three
// supported suites all use HKDF-SHA256 and AES-256-GCM, and differ in the KEM (key encapsulation mechanism).
type Suite struct {
	KEM  uint16 `cbor:"1,keyasint"`
	KDF  uint16 `cbor:"2,keyasint"`
	AEAD uint16 `cbor:"3,keyasint"`
}

// The IANA identifiers of the supported algorithms.
const (
	kemMLKEM768X25519 = 0x647a
	kemX25519         = 0x0020
	kemP256           = 0x0010
	kdfHKDFSHA256     = 0x0001
	aeadAES256GCM     = 0x0002
)

// suiteWithKEM returns the suite that combines kem with the KDF and the AEAD of all supported suites.
func suiteWithKEM(kem uint16) Suite { return Suite{KEM: kem, KDF: kdfHKDFSHA256, AEAD: aeadAES256GCM} }

// HybridSuite returns the default suite, whose KEM combines the post-quantum ML-KEM-768 with X25519.
// It is secure as long as either of the two is.
func HybridSuite() Suite { return suiteWithKEM(kemMLKEM768X25519) }

// X25519Suite returns the suite whose KEM is DHKEM(X25519, HKDF-SHA256).
func X25519Suite() Suite { return suiteWithKEM(kemX25519) }

// P256Suite returns the suite whose KEM is DHKEM(P-256, HKDF-SHA256).
func P256Suite() Suite { return suiteWithKEM(kemP256) }

// String returns the three identifiers in hexadecimal, for example "647a/0001/0002".
func (s Suite) String() string { return fmt.Sprintf("%04x/%04x/%04x", s.KEM, s.KDF, s.AEAD) }

// Validate returns an error that wraps [WrongSuite] unless s is one of the three supported suites.
func (s Suite) Validate() error {
	if s != HybridSuite() && s != X25519Suite() && s != P256Suite() {
		return &ShareError{Op: "suite", Reason: WrongSuite, Detail: "unknown suite " + s.String()}
	}
	return nil
}

// hpkeAlgorithms validates the suite and returns the implementations of its algorithms.
func (s Suite) hpkeAlgorithms() (kem hpke.KEM, kdf hpke.KDF, aead hpke.AEAD, err error) {
	if err = s.Validate(); err != nil {
		return
	}
	if kem, err = hpke.NewKEM(s.KEM); err != nil {
		return
	}
	if kdf, err = hpke.NewKDF(s.KDF); err != nil {
		return
	}
	aead, err = hpke.NewAEAD(s.AEAD)
	return
}

// A PublicKey is the public part of a [RecipientKey], to which senders encrypt shares.
type PublicKey struct {
	Suite Suite `cbor:"1,keyasint"`

	// Bytes is the key in HPKE's serialisation: 1216 bytes for the hybrid suite, 32 for X25519 and 65
	// for P-256.
	Bytes []byte `cbor:"2,keyasint"`
}

// parse validates the key and converts it for use with crypto/hpke.
func (k PublicKey) parse() (hpke.PublicKey, error) {
	kem, _, _, err := k.Suite.hpkeAlgorithms()
	if err != nil {
		return nil, err
	}
	if len(k.Bytes) > maxPublicKeySize {
		return nil, fmt.Errorf("dkek: public key: longer than %d bytes", maxPublicKeySize)
	}
	publicKey, err := kem.NewPublicKey(k.Bytes)
	if err != nil {
		return nil, fmt.Errorf("dkek: public key: %w", err)
	}
	return publicKey, nil
}

// A RecipientKey is an HPKE key pair with which a node receives shares during one attempt of one
// ceremony. The private key is in locked memory. It is never written to a file, so it is lost when the
// node restarts.
//
// A RecipientKey is safe for concurrent use.
type RecipientKey struct {
	redacted
	suite  Suite
	public []byte  // the serialised public key
	seed   *Secret // the serialised private key
}

// NewRecipientKey generates a key pair in memory. The zero Suite selects [HybridSuite]. The caller
// must wipe the key after use.
func NewRecipientKey(suite Suite) (*RecipientKey, error) {
	if suite == (Suite{}) {
		suite = HybridSuite()
	}
	kem, _, _, err := suite.hpkeAlgorithms()
	if err != nil {
		return nil, err
	}

	// An hpke.PrivateKey lives on the Go heap and cannot be wiped. Only its serialisation, the seed, is
	// therefore retained, and secret.Take moves that into locked memory. In builds that support it,
	// secret.Do wipes the temporary copies that crypto/hpke leaves behind.
	key := &RecipientKey{suite: suite}
	secret.Do(func() {
		var privateKey hpke.PrivateKey
		if privateKey, err = kem.GenerateKey(); err != nil {
			return
		}
		var seed []byte
		if seed, err = privateKey.Bytes(); err != nil {
			return
		}
		key.seed = secret.Take(seed)
		key.public = privateKey.PublicKey().Bytes()
	})
	if err != nil {
		return nil, fmt.Errorf("dkek: new recipient key: %w", err)
	}
	return key, nil
}

// Public returns a copy of the public key.
func (k *RecipientKey) Public() PublicKey {
	return PublicKey{Suite: k.suite, Bytes: append([]byte(nil), k.public...)}
}

// Wipe erases the private key, after which nothing that was encrypted to it can be decrypted.
func (k *RecipientKey) Wipe() { k.seed.Wipe() }

// decrypt decrypts an HPKE ciphertext into locked memory. The caller must wipe the result.
//
// It returns [Wiped] if the key has been wiped. If decryption fails it returns [DecryptionFailed],
// because HPKE cannot distinguish between a wrong key, a wrong info and a modified ciphertext.
func (k *RecipientKey) decrypt(info, ciphertext []byte) (*Secret, error) {
	kem, kdf, aead, err := k.suite.hpkeAlgorithms()
	if err != nil {
		return nil, err
	}
	if k.seed.Len() == 0 {
		return nil, Wiped
	}

	// With passes the bytes of the seed to the callback. In builds that support it, With also wipes the
	// temporary copies that the callback leaves in memory.
	var plaintext *Secret
	k.seed.With(func(seed []byte) {
		var privateKey hpke.PrivateKey
		if privateKey, err = kem.NewPrivateKey(seed); err != nil {
			return
		}
		var decrypted []byte
		decrypted, err = hpke.Open(privateKey, kdf, aead, info, ciphertext)
		if err != nil {
			return
		}
		plaintext = secret.Take(decrypted)
	})
	if err != nil {
		return nil, DecryptionFailed
	}
	return plaintext, nil
}
