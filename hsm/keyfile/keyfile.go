// Package keyfile reads and writes the files of sc-hsm-tool --wrap-key. It reports the key's type, its
// public key and which DKEK (device key encryption key) wraps it, but never decrypts the key. Package
// [keyblob] defines the layout. This package is for the components that import and export keys. Its API
// may change in any release. Its formats are stable; see docs/format.md.
//
// Start with [Read] for a file from outside, and with [Write] for a file to hand out.
//
// Guaranteed: the fields that Read returns do not contradict each other. Not guaranteed:
// that any of them is true. Only the file's blob is authenticated, and only a holder of
// the DKEK can check that. The caller that unwraps the blob compares the key with these
// fields, and lets it prove itself.
//
//	key, err := keyfile.Read(content)
//	object, err := device.Unwrap(ctx, slot, key.Blob, attributes)
package keyfile

import (
	"bytes"
	"crypto"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
)

// MaxFile is the largest file that is read, in bytes.
const MaxFile = keyblob.MaxFile

var (
	// ErrMalformed: the input is neither a wrapped-key file nor a bare blob, or its parts
	// do not belong together.
	ErrMalformed = keyblob.ErrMalformed
	// ErrUnsupported: the key has a type or size that is not supported.
	ErrUnsupported = keyblob.ErrUnsupported
)

// Key is what a file says about its key.
type Key struct {
	Blob []byte
	// Kind of the blob: hsm.BlobSmartCardHSM, or another one, which only a bare blob can be.
	Kind string
	// KCV is the check value of the DKEK that the blob is wrapped under.
	KCV    hsm.KCV
	Family hsm.Family
	// Type is the key's type, or "" if the file does not tell: a bare blob does not show
	// the size of an RSA or EC key, nor whether an AES key has 192 or 256 bits.
	Type hsm.KeyType
	// CurveAssumed means that the file has only the size of an EC key, and that several curves have this size. Type is
	// then the NIST curve. Unwrapping the key shows whether that is right.
	CurveAssumed bool
	// Public is the public key in the file's certificate, *rsa.PublicKey or
	// *ecdsa.PublicKey, or nil. The blobs of a PKCS#11 token and of a YubiHSM have their own
	// public key, which may be ed25519.PublicKey.
	Public crypto.PublicKey
	// Label is the label in the file's description, at most MaxLabel bytes, or "".
	Label string
	// ID is the CKA_ID in the file's description. Empty stands for none, or for the default that [Write] derives.
	ID []byte
	// Certificate is the file's X.509 certificate in DER, or nil.
	Certificate []byte
	// HasCV says that the file has a card's attestation, or a CV certificate.
	HasCV bool
}

// MayHold reports whether a key of type t is consistent with the file.
func (k *Key) MayHold(t hsm.KeyType) bool {
	if t.Family() != k.Family {
		return false
	}
	return k.Type == "" || k.Type == t || (k.CurveAssumed && t.Bits() == k.Type.Bits())
}

// MaxLabel is the longest label that is kept, in bytes.
const MaxLabel = 128

// Read reads a wrapped-key file, or a bare blob as [hsm.Device] wraps keys. The Key keeps
// no reference to data. Errors: [ErrMalformed], [ErrUnsupported].
func Read(data []byte) (*Key, error) {
	file, err := keyblob.ParseFile(data)
	switch {
	case err == nil:
	case keyblob.IsTokenBlob(data):
		return readToken(data)
	case keyblob.IsYubiHSMBlob(data):
		return readYubiHSM(data)
	default:
		if _, blobErr := keyblob.ParseHeader(data); blobErr != nil {
			return nil, fmt.Errorf("keyfile: neither a wrapped-key file of sc-hsm-tool nor a key blob: %w", err)
		}
		file = &keyblob.File{Blob: append([]byte{}, data...)}
	}
	k := &Key{Blob: file.Blob, Kind: hsm.BlobSmartCardHSM}
	if err := k.readFile(file); err != nil {
		return nil, fmt.Errorf("keyfile: %w", err)
	}
	return k, nil
}

// readToken reads a PKCS#11 token's blob, which shows the type of its key.
func readToken(blob []byte) (*Key, error) {
	b, err := keyblob.ParseTokenBlob(blob)
	if err != nil {
		return nil, fmt.Errorf("keyfile: %w", err)
	}
	k := &Key{Blob: append([]byte{}, blob...), Kind: hsm.BlobPKCS11, KCV: hsm.KCV(b.KCV), Public: b.Public}
	if k.Type = hsm.KeyType(b.TypeName()); k.Type == "" {
		return nil, fmt.Errorf("keyfile: %w: the size or curve of this %s key", ErrUnsupported, b.Type)
	}
	k.Family = k.Type.Family()
	return k, nil
}

// readYubiHSM reads a YubiHSM's blob, which shows the type of its key.
func readYubiHSM(blob []byte) (*Key, error) {
	b, err := keyblob.ParseYubiHSMBlob(blob)
	if err != nil {
		return nil, fmt.Errorf("keyfile: %w", err)
	}
	k := &Key{Blob: append([]byte{}, blob...), Kind: hsm.BlobYubiHSM, KCV: hsm.KCV(b.KCV), Public: b.Public}
	if k.Type = typeOf(b.Public); b.Type == keyblob.TypeAES {
		k.Type = typeBySize(hsm.FamilyAES, 8*b.Size)
	}
	if k.Type == "" {
		return nil, fmt.Errorf("keyfile: %w: the size or curve of this %s key", ErrUnsupported, b.Type)
	}
	k.Family = k.Type.Family()
	return k, nil
}

func (k *Key) readFile(file *keyblob.File) error {
	header, err := keyblob.ParseHeader(file.Blob)
	if err != nil {
		return err
	}
	k.KCV = hsm.KCV(header.KCV)
	switch k.Family = hsm.Family(header.Type.Family()); k.Family {
	case "":
		return fmt.Errorf("%w: a key of %s", ErrUnsupported, header.Type)
	case hsm.FamilyEd25519:
		k.Type = hsm.Ed25519
	}
	bits := 0
	if len(file.Description) > 0 {
		if bits, err = k.readDescription(file.Description); err != nil {
			return err
		}
	}
	if len(file.Certificate) > 0 {
		if err := k.readCertificate(file.Certificate); err != nil {
			return err
		}
	}
	if derived, _ := defaultID(*k); bytes.Equal(k.ID, derived) {
		k.ID = nil
	}
	return k.resolveType(bits)
}

// readDescription reads the description and returns the size in it, or 0 if there is none.
func (k *Key) readDescription(der []byte) (bits int, err error) {
	d, err := parseDescription(der)
	if err != nil {
		return 0, err
	}
	if d.family != k.Family {
		return 0, fmt.Errorf("%w: the description is for an %s key, the blob for an %s key", ErrMalformed, d.family, k.Family)
	}
	k.Label, k.ID = d.label, bytes.Clone(d.id)
	return d.bits, nil
}

// readCertificate takes the public key from a certificate. The issuer does not matter: the key itself is
// compared when it is unwrapped.
func (k *Key) readCertificate(der []byte) error {
	if der[0] == keyblob.CertificateX509 {
		k.Certificate = der
	} else if c, _, err := cvc.Parse(der); err == nil {
		k.HasCV = c.Holder != holderRef
	}
	var err error
	if k.Public, err = certificateKey(der); err != nil || k.Public == nil {
		return err
	}
	t := typeOf(k.Public)
	if t == "" {
		return fmt.Errorf("%w: the size or curve of the certificate's %T", ErrUnsupported, k.Public)
	}
	if t.Family() != k.Family {
		return fmt.Errorf("%w: the certificate is for a key of type %s, the blob for an %s key", ErrMalformed, t, k.Family)
	}
	k.Type = t
	return nil
}

// certificateKey returns the public key in a CV request, a CV certificate or an X.509 certificate. It
// returns nil for a CV certificate that leaves out the curve of its key.
func certificateKey(der []byte) (crypto.PublicKey, error) {
	if der[0] == keyblob.CertificateX509 {
		certificate, err := publickey.ParseCertificate(der)
		switch {
		case err == nil:
			return certificate.PublicKey, nil
		case strings.Contains(err.Error(), "unsupported elliptic curve"): // crypto/x509 has no typed error for it
			return nil, fmt.Errorf("%w: the certificate: %v", ErrUnsupported, err)
		}
		return nil, fmt.Errorf("%w: the certificate: %v", ErrMalformed, err)
	}
	certificate, _, err := cvc.Parse(der)
	switch {
	case errors.Is(err, cvc.ErrUnsupported):
		return nil, fmt.Errorf("%w: the key in the certificate: %v", ErrUnsupported, err)
	case err != nil:
		return nil, fmt.Errorf("%w: the certificate: %v", ErrMalformed, err)
	}
	return certificate.Public, nil
}

// resolveType finds the type if the certificate did not show it, and refuses parts that
// contradict each other.
func (k *Key) resolveType(bits int) error {
	if k.Type == "" && bits != 0 {
		if k.Type = typeBySize(k.Family, bits); k.Type == "" {
			return fmt.Errorf("%w: an %s key with %d bits", ErrUnsupported, k.Family, bits)
		}
		k.CurveAssumed = keytype.ByName(k.Type).HasAmbiguousSize()
	}
	if k.Type != "" && bits != 0 && k.Type.Bits() != bits {
		return fmt.Errorf("%w: the description says %d bits, the certificate has a key of type %s", ErrMalformed, bits, k.Type)
	}
	if k.Family == hsm.FamilyAES {
		small := ciphertextSize(k.Blob) <= 32 // 8 random bytes, 2 of length, 16 of key, padding
		if k.Type == "" && small {
			k.Type = hsm.AES128
		}
		if k.Type != "" && small != (k.Type == hsm.AES128) {
			return fmt.Errorf("%w: the description says type %s, but the length of the blob does not fit that", ErrMalformed, k.Type)
		}
	}
	return nil
}

// ciphertextSize returns the length of a blob's ciphertext.
func ciphertextSize(blob []byte) int {
	header, err := keyblob.ParseHeader(blob)
	if err != nil {
		return 0
	}
	const fixed = keyblob.KCVSize + 1 + 4*2 + 16 // type, four lengths, MAC
	return len(blob) - fixed - len(header.DefaultAlgorithm) - len(header.Algorithms) - len(header.AccessConditions) - len(header.KeyOID)
}

// typeOf returns the type of a key with this public half, or "".
func typeOf(public crypto.PublicKey) hsm.KeyType {
	if t := keytype.FromPublicKey(public); !t.SignsMessages() { // no file has such a key
		return hsm.KeyType(t.Name)
	}
	return ""
}

func typeBySize(family hsm.Family, bits int) hsm.KeyType {
	return hsm.KeyType(keytype.BySize(family, bits).Name)
}

var errBadDescription = errors.New("the description cannot be read")
