package device

import (
	"context"
	"crypto"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	_ "crypto/md5" // hashes that a signature may be checked with
	"crypto/rand"
	"crypto/rsa"
	_ "crypto/sha1"
	"crypto/sha256"
	_ "crypto/sha512"
	"crypto/subtle"
	"errors"
	"fmt"

	"filippo.io/mldsa"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// ErrWrongKey: an object in the device is certainly not the key that it should
// be.
var ErrWrongKey = errors.New("node: the object in the device is not this key")

// proofDomain begins every message that a key signs in a proof, so that the signature cannot be
// used for anything else.
const proofDomain = "keycustodian v1 key proof\x00"

// ParsePublicKey reads a SubjectPublicKeyInfo; nil for none.
func ParsePublicKey(der []byte) (crypto.PublicKey, error) {
	if len(der) == 0 {
		return nil, nil
	}
	public, err := keytype.ParsePublic(der)
	if err != nil {
		return nil, fmt.Errorf("node: public key: %w", err)
	}
	return public, nil
}

// ProveKey checks that a slot holds the key. An asymmetric key signs a fresh nonce, and its
// replicated public key must verify the signature. If it is for key agreement, it also agrees
// with a fresh ephemeral key, except on P-224. A symmetric key must give the check value that was recorded
// when it was made.
func (d *Device) ProveKey(ctx context.Context, slot hsm.Slot, key *fsm.Key, version *fsm.Version, public crypto.PublicKey) error {
	var err error
	if key.Type.Symmetric() {
		err = d.proveSymmetric(ctx, slot, key.Type, version.Request, version.Material.Check)
	} else {
		err = d.proveAsymmetric(ctx, slot, public, key.Usage)
	}
	if err != nil {
		return fmt.Errorf("node: prove %s@%d: %w", key.Name, version.N, err)
	}
	return nil
}

// ProveBlob proves what a wrapped key holds without loading it: the device computes the public key from
// the private one. known is false if the device cannot do that with such a key.
func (d *Device) ProveBlob(ctx context.Context, blob []byte, keyType hsm.KeyType, public crypto.PublicKey) (known bool, err error) {
	if keyType.Family() != hsm.FamilyEC && !keyType.SignsMessages() {
		return false, nil
	}
	found, err := withLogin(ctx, d, func(device hsm.Device) (crypto.PublicKey, error) {
		return device.(meteredDevice).publicKeyOfBlob(ctx, blob, keyType)
	})
	if errors.Is(err, hsm.ErrUnsupported) {
		return false, nil
	}
	if err == nil && !public.(interface{ Equal(crypto.PublicKey) bool }).Equal(found) {
		err = ErrWrongKey
	}
	return true, err
}

func (d *Device) proveSymmetric(ctx context.Context, slot hsm.Slot, keyType hsm.KeyType, request fsm.RequestID, want []byte) error {
	mac, err := d.ComputeCheckValue(ctx, slot, keyType, fsm.KeyCheckMessage(request))
	if err != nil {
		return err
	}
	if len(want) == 0 || subtle.ConstantTimeCompare(mac, want) != 1 {
		return ErrWrongKey
	}
	return nil
}

// ComputeCheckValue returns the 16 bytes by which the symmetric key in a slot is recognised: the AES-CMAC of a
// message, or the first half of its HMAC-SHA-256.
func (d *Device) ComputeCheckValue(ctx context.Context, slot hsm.Slot, keyType hsm.KeyType, message []byte) ([]byte, error) {
	var hash crypto.Hash
	if keyType.Family() == hsm.FamilyHMAC {
		hash = crypto.SHA256
	}
	mac, err := d.computeMAC(ctx, slot, hash, message)
	return mac[:min(len(mac), 16)], err
}

// computeMAC logs in if necessary, and returns the HMAC of a message, or without a hash its AES-CMAC.
func (d *Device) computeMAC(ctx context.Context, slot hsm.Slot, hash crypto.Hash, message []byte) ([]byte, error) {
	return withLogin(ctx, d, func(device hsm.Device) ([]byte, error) {
		if hash == 0 {
			return device.CMAC(ctx, slot, message)
		}
		return device.Sign(ctx, slot, message, hsm.SignOptions{Scheme: hsm.HMAC, Hash: hash})
	})
}

func (d *Device) proveAsymmetric(ctx context.Context, slot hsm.Slot, public crypto.PublicKey, usage fsm.Verbs) error {
	if err := d.proveSignature(ctx, slot, public); err != nil {
		return err
	}
	if own, ok := public.(*ecdsa.PublicKey); ok && usage&fsm.Derive != 0 && own.Curve != elliptic.P224() {
		return d.proveKeyAgreement(ctx, slot, own)
	}
	return nil
}

// DefaultScheme returns the scheme with which keys of a type sign if the caller names none.
func DefaultScheme(keyType hsm.KeyType) hsm.Scheme {
	switch keyType.Family() {
	case hsm.FamilyEC:
		return hsm.ECDSA
	case hsm.FamilyEd25519:
		return hsm.EdDSA
	case hsm.FamilyMLDSA:
		return hsm.MLDSA
	}
	return hsm.PKCS1v15
}

func (d *Device) proveSignature(ctx context.Context, slot hsm.Slot, public crypto.PublicKey) error {
	input := append([]byte(proofDomain), make([]byte, 32)...)
	rand.Read(input[len(proofDomain):])
	keyType := hsm.KeyType(keytype.OfPublic(public).Name)
	options := hsm.SignOptions{Scheme: DefaultScheme(keyType)}
	if !keyType.SignsMessages() {
		digest := sha256.Sum256(input)
		input, options.Hash = digest[:], crypto.SHA256
	}
	signature, err := withLogin(ctx, d, func(device hsm.Device) ([]byte, error) { return device.Sign(ctx, slot, input, options) })
	if err != nil {
		return err
	}
	if !VerifySignature(public, input, signature, options) {
		return ErrWrongKey
	}
	return nil
}

func (d *Device) proveKeyAgreement(ctx context.Context, slot hsm.Slot, public *ecdsa.PublicKey) error {
	theirs, err := public.ECDH()
	if err != nil {
		return err
	}
	var ephemeral *ecdh.PrivateKey
	if ephemeral, err = theirs.Curve().GenerateKey(rand.Reader); err != nil {
		return err
	}
	want, err := ephemeral.ECDH(theirs)
	if err != nil {
		return err
	}
	got, err := withLogin(ctx, d, func(device hsm.Device) (*hsm.Secret, error) {
		return device.ECDH(ctx, slot, ephemeral.PublicKey().Bytes())
	})
	if err != nil {
		return err
	}
	defer got.Wipe()
	expected := hsm.NewSecret(want)
	defer expected.Wipe()
	if !got.Equal(expected) {
		return ErrWrongKey
	}
	return nil
}

// VerifySignature checks a signature in the form that hsm.Device.Sign returns.
func VerifySignature(public crypto.PublicKey, input, signature []byte, options hsm.SignOptions) bool {
	switch public := public.(type) {
	case *ecdsa.PublicKey:
		return options.Scheme == hsm.ECDSA && ecdsa.VerifyASN1(public, input, signature)
	case ed25519.PublicKey:
		return options.Scheme == hsm.EdDSA && len(signature) == ed25519.SignatureSize && ed25519.Verify(public, input, signature)
	case *mldsa.PublicKey:
		return options.Scheme == hsm.MLDSA && mldsa.Verify(public, input, signature, nil) == nil
	case *rsa.PublicKey:
		if options.Scheme == hsm.PSS {
			return rsa.VerifyPSS(public, options.Hash, input, signature, &rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash}) == nil
		}
		return options.Scheme == hsm.PKCS1v15 && rsa.VerifyPKCS1v15(public, options.Hash, input, signature) == nil
	}
	return false
}

// MarshalPublicKey reverses ParsePublicKey.
func MarshalPublicKey(public crypto.PublicKey) ([]byte, error) {
	if public == nil {
		return nil, nil
	}
	return keytype.MarshalPublic(public)
}
