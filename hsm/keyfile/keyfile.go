// Package keyfile reads and writes the files of sc-hsm-tool --wrap-key. It reports the key's type, its
// public key and which DKEK (device key encryption key) wraps it, but never decrypts the key. Package
// [keyblob] defines the layout. This package is for the components that import and export keys. Its API
// may change in any release. Its formats are stable; see docs/format.md.
//
// A file contains a blob (the wrapped key), and optionally a PKCS#15 description and a certificate. The
// certificate is in X.509 or in the card-verifiable (CV) format of package [cvc]. Start with [Read] to
// import a file, and with [Write] to export one. Read also accepts a bare blob, which has no file around
// it, from a card, a PKCS#11 token or a YubiHSM.
//
// Read checks that the parts of a file are consistent with each other, but cannot check that they are
// true. Only the blob is authenticated, and verifying it requires the DKEK. After unwrapping the blob, the
// caller must therefore compare the key with the fields of [Key], and test that the key works. If the input
// does not determine the key's type, the caller must specify it, because a wrong guess would be recorded
// permanently.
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
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/internal/pkcs15"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
)

var (
	// ErrMalformed means that the input is neither a wrapped-key file nor a bare blob, or that its
	// parts contradict each other.
	ErrMalformed = keyblob.ErrMalformed
	// ErrUnsupported means that the key's type or size is not supported.
	ErrUnsupported = keyblob.ErrUnsupported
)

// Key is a wrapped key together with the unverified metadata from its file.
type Key struct {
	// Blob is the wrapped key.
	Blob []byte
	// Kind is the blob's format. It is hsm.BlobSmartCardHSM, except for the bare blob of another kind of device.
	Kind string
	// KCV is the key check value of the DKEK that the blob is wrapped under.
	KCV    hsm.KCV
	Family hsm.Family
	// Type is the key's type, or "" if the input does not determine it. A card's bare blob does not
	// reveal the size of an RSA or EC key, nor whether an AES key has 192 or 256 bits.
	Type hsm.KeyType
	// CurveAssumed means that the file has only the size of an EC key, and that several curves have this size. Type is
	// then the NIST curve. Unwrapping the key shows whether that is right.
	CurveAssumed bool
	// Public is the *rsa.PublicKey or *ecdsa.PublicKey in the file's certificate, or nil. For a PKCS#11
	// token or a YubiHSM, it comes from the blob itself. A token's key may also be an ed25519.PublicKey.
	Public crypto.PublicKey
	// Label is the label in the file's description, at most MaxLabel bytes, or "".
	Label string
	// ID is the CKA_ID in the file's description. It is empty if the file has none, or if it equals the
	// default that [Write] derives.
	ID []byte
	// Certificate is the file's X.509 certificate in DER, or nil.
	Certificate []byte
	// HasCV reports whether the file contains a card's attestation or a CV certificate. The self-signed
	// request that [Write] creates does not count.
	HasCV bool
}

// MayHold reports whether a key of type t is consistent with the file.
func (k *Key) MayHold(t hsm.KeyType) bool {
	if t.Family() != k.Family {
		return false
	}
	return k.Type == "" || k.Type == t || (k.CurveAssumed && t.Bits() == k.Type.Bits())
}

// MaxLabel is the maximum length of a label, in bytes. [Read] ignores a longer label.
const MaxLabel = 128

// Read parses a wrapped-key file, or a bare blob as returned by [hsm.Device.Wrap]. The result does not
// share memory with data. The error wraps [ErrMalformed] or [ErrUnsupported].
func Read(data []byte) (*Key, error) {
	file, err := keyblob.ParseFile(data)
	switch {
	case err == nil:
	case keyblob.IsTokenBlob(data):
		return readToken(data)
	case keyblob.IsYubiHSMBlob(data):
		return readYubiHSM(data)
	default:
		// The only remaining possibility is a card's bare blob.
		if _, blobErr := keyblob.ParseHeader(data); blobErr != nil {
			return nil, fmt.Errorf("keyfile: the input is neither an sc-hsm-tool key file nor a raw wrapped key: %w",
				err)
		}
		file = &keyblob.File{Blob: append([]byte{}, data...)}
	}
	k := &Key{Blob: file.Blob, Kind: hsm.BlobSmartCardHSM}
	if err := k.readFile(file); err != nil {
		return nil, fmt.Errorf("keyfile: %w", err)
	}
	return k, nil
}

// readToken parses a PKCS#11 token's blob, which specifies the key's exact type.
func readToken(blob []byte) (*Key, error) {
	b, err := keyblob.ParseTokenBlob(blob)
	if err != nil {
		return nil, fmt.Errorf("keyfile: %w", err)
	}
	k := &Key{Blob: append([]byte{}, blob...), Kind: hsm.BlobPKCS11, KCV: hsm.KCV(b.KCV), Public: b.Public}
	k.Type = hsm.KeyType(b.TypeName())
	if k.Type == "" {
		return nil, fmt.Errorf("keyfile: %w: the %s key has an unknown size or curve", ErrUnsupported, b.Type)
	}
	k.Family = k.Type.Family()
	return k, nil
}

// readYubiHSM parses a YubiHSM's blob, which specifies the key's exact type.
func readYubiHSM(blob []byte) (*Key, error) {
	b, err := keyblob.ParseYubiHSMBlob(blob)
	if err != nil {
		return nil, fmt.Errorf("keyfile: %w", err)
	}
	k := &Key{Blob: append([]byte{}, blob...), Kind: hsm.BlobYubiHSM, KCV: hsm.KCV(b.KCV), Public: b.Public}
	k.Type = typeOf(b.Public)
	if b.Type == keyblob.TypeAES {
		k.Type = typeBySize(hsm.FamilyAES, 8*b.Size)
	}
	if k.Type == "" {
		return nil, fmt.Errorf("keyfile: %w: the %s key has an unknown size or curve", ErrUnsupported, b.Type)
	}
	k.Family = k.Type.Family()
	return k, nil
}

// readFile fills in k from the blob's header, the description and the certificate.
func (k *Key) readFile(file *keyblob.File) error {
	header, err := keyblob.ParseHeader(file.Blob)
	if err != nil {
		return err
	}
	k.KCV = hsm.KCV(header.KCV)
	k.Family = hsm.Family(header.Type.Family())
	switch k.Family {
	case "":
		return fmt.Errorf("%w: the wrapped key is of %s", ErrUnsupported, header.Type)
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

// readDescription sets k's label and ID from a PKCS#15 description. It returns the key size that the
// description specifies, or 0 if it specifies none.
func (k *Key) readDescription(der []byte) (bits int, err error) {
	d, err := pkcs15.Parse(der)
	if err != nil {
		return 0, fmt.Errorf("%w: %v", ErrMalformed, errBadDescription)
	}
	if d.Family != k.Family {
		return 0, fmt.Errorf("%w: the file describes an %s key, but contains an %s key; export the key again",
			ErrMalformed, d.Family, k.Family)
	}
	k.Label, k.ID = cleanLabel(d.Label), d.ID
	return d.Bits, nil
}

// cleanLabel removes the C0 and C1 control characters and DEL, so that an untrusted label can be printed on
// a terminal. It returns "" if the label is longer than MaxLabel or is not valid UTF-8.
func cleanLabel(label string) string {
	if len(label) > MaxLabel || !utf8.ValidString(label) {
		return ""
	}
	return strings.Map(func(r rune) rune {
		if r < ' ' || r == 0x7F || (r >= 0x80 && r < 0xA0) {
			return -1
		}
		return r
	}, label)
}

// readCertificate sets the fields of k that come from the certificate der, which must not be empty. It does
// not verify the issuer, because the public key is compared with the actual key after unwrapping.
func (k *Key) readCertificate(der []byte) error {
	if der[0] == keyblob.CertificateX509 {
		k.Certificate = der
	} else if c, _, err := cvc.Parse(der); err == nil {
		k.HasCV = c.Holder != placeholderHolder // the placeholder identifies a request that Write created
	}

	var err error
	if k.Public, err = certificateKey(der); err != nil || k.Public == nil {
		return err
	}
	t := typeOf(k.Public)
	if t == "" {
		return fmt.Errorf("%w: the certificate's key (%T) has an unknown size or curve", ErrUnsupported, k.Public)
	}
	if t.Family() != k.Family {
		return fmt.Errorf("%w: the certificate is for a key of type %s, but the file contains an %s key; "+
			"export the key again",
			ErrMalformed, t, k.Family)
	}
	k.Type = t
	return nil
}

// certificateKey returns the public key in a CV request, a CV certificate or an X.509 certificate. It
// returns nil for a CV certificate that omits the curve of its key.
func certificateKey(der []byte) (crypto.PublicKey, error) {
	if der[0] == keyblob.CertificateX509 {
		certificate, err := publickey.ParseCertificate(der)
		switch {
		case err == nil:
			return certificate.PublicKey, nil
		case strings.Contains(err.Error(), "unsupported elliptic curve"): // crypto/x509 has no typed error for it
			return nil, fmt.Errorf("%w: cannot parse the certificate: %v", ErrUnsupported, err)
		}
		return nil, fmt.Errorf("%w: cannot parse the certificate: %v", ErrMalformed, err)
	}
	certificate, _, err := cvc.Parse(der)
	switch {
	case errors.Is(err, cvc.ErrUnsupported):
		return nil, fmt.Errorf("%w: cannot use the key in the certificate: %v", ErrUnsupported, err)
	case err != nil:
		return nil, fmt.Errorf("%w: cannot parse the certificate: %v", ErrMalformed, err)
	}
	return certificate.Public, nil
}

// resolveType infers k.Type, where possible, if the certificate did not determine it. bits is the key size
// from the description, or 0. It returns an error if the type, that size and the length of an AES blob disagree.
func (k *Key) resolveType(bits int) error {
	if k.Type == "" && bits != 0 {
		k.Type = typeBySize(k.Family, bits)
		if k.Type == "" {
			return fmt.Errorf("%w: the file describes an %s key with %d bits", ErrUnsupported, k.Family, bits)
		}
		k.CurveAssumed = keytype.ByName(k.Type).HasAmbiguousSize()
	}
	if k.Type != "" && bits != 0 && k.Type.Bits() != bits {
		return fmt.Errorf("%w: the file describes a key of %d bits, but its certificate has a key of type %s; "+
			"export the key again",
			ErrMalformed, bits, k.Type)
	}
	if k.Family == hsm.FamilyAES {
		// Only AES-128 fits in two blocks: 8 random bytes, a 2-byte length, the 16-byte key, and padding.
		blobIsAES128 := ciphertextSize(k.Blob) <= 32
		if k.Type == "" && blobIsAES128 {
			k.Type = hsm.AES128
		}
		if k.Type != "" && blobIsAES128 != (k.Type == hsm.AES128) {
			return fmt.Errorf("%w: the file describes a key of type %s, but the wrapped key's length does not match; "+
				"export the key again",
				ErrMalformed, k.Type)
		}
	}
	return nil
}

// ciphertextSize returns the length of the ciphertext in a card's blob, or 0 if the header is malformed.
func ciphertextSize(blob []byte) int {
	header, err := keyblob.ParseHeader(blob)
	if err != nil {
		return 0
	}
	const fixed = keyblob.KCVSize + 1 + 4*2 + 16 // the KCV, the type byte, four 2-byte lengths and the MAC
	return len(blob) - fixed -
		len(header.DefaultAlgorithm) - len(header.Algorithms) - len(header.AccessConditions) - len(header.KeyOID)
}

// typeOf returns the key type of a public key, or "" if the type is unsupported.
func typeOf(public crypto.PublicKey) hsm.KeyType {
	// SignsMessages is true for Ed25519 and ML-DSA, which sign whole messages instead of digests. No card's file
	// contains such a public key.
	if t := keytype.FromPublicKey(public); !t.SignsMessages() {
		return hsm.KeyType(t.Name)
	}
	return ""
}

func typeBySize(family hsm.Family, bits int) hsm.KeyType {
	return hsm.KeyType(keytype.BySize(family, bits).Name)
}

var errBadDescription = errors.New("cannot parse the key description in the file, which may be damaged; " +
	"export the key again")
