// Package hsm defines the interface to a hardware security module (HSM): [Device], the key types and the errors. It is
// for programs that embed a node, use a device without a cluster, or implement a driver. Its API is stable.
//
// Start with Open in package hsm/drivers, which returns the [Token] for a URI. Package hsm/standalone prepares devices
// for use without a cluster, and turns their keys into a [crypto.Signer]. Package hsm/hsmtest has the conformance suite
// that every driver passes.
//
// A device stores private keys in numbered slots. It also stores one DKEK (device key encryption key), under which it
// wraps keys for backup. It is initialised for a number of 32-byte shares, imports them one by one, and XORs them to
// obtain the DKEK. These are not Shamir shares: all of them are needed. No method returns the DKEK, a share or a
// private key in the clear. The calling program, or host, decides which slot to use and which key to evict.
//
// A wrapped key is also called a blob. A device has two PINs: the user PIN authorises key operations, and the security
// officer's PIN (SO-PIN) authorises initialising the device and resetting the user PIN.
//
// A new device needs a DKEK before it can create keys. In this example, check stands for your error handling:
//
//	token, err := drivers.Open(ctx, "soft:?memory")
//	check(err)
//	defer token.Close()
//	shares, err := standalone.GenerateShares(3, 5)
//	check(err)
//	dkek, err := standalone.Reconstruct(shares[:3]...)
//	check(err)
//	check(standalone.Provision(ctx, token, dkek))
//	dkek.Wipe()
//
//	key, err := token.Generate(ctx, 1, hsm.ECDSAP256, hsm.Attributes{Label: "tables"})
//	check(err)
//	digest := sha256.Sum256([]byte("hello"))
//	signature, err := token.Sign(ctx, key.Slot, digest[:], hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
//	check(err)
//	fmt.Println(ecdsa.VerifyASN1(key.Public.(*ecdsa.PublicKey), digest[:], signature))
package hsm

import (
	"context"
	"crypto"
	"slices"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// Secret is a byte string, such as a PIN or a DKEK, that cannot be printed or encoded. It is stored in locked memory
// where the system allows. Create one with [NewSecret]. The code that created or received a Secret must wipe it. A nil
// *Secret is empty, and the methods may be called concurrently:
//
//	With(f func(p []byte))    // calls f with the bytes, which f must not retain
//	Len() int                 // returns the length, which is 0 after Wipe
//	Equal(other *Secret) bool // compares in constant time
//	Clone() *Secret           // returns a copy, which must be wiped separately
//	Wipe()                    // erases the bytes
//
// String, GoString, Format and LogValue yield a placeholder. MarshalBinary, MarshalCBOR, MarshalJSON, MarshalText,
// MarshalXML, MarshalYAML, GobEncode and GobDecode return an error.
type Secret = secret.Bytes

// Source fetches a PIN or another secret each time it is needed. It is a func(context.Context) (*Secret, error).
// The caller wipes the result, so a Source must never return the same Secret twice.
type Source = secret.Source

// NewSecret moves b into a Secret and wipes b.
func NewSecret(b []byte) *Secret { return secret.Take(b) }

// ParseSource parses a specification of where to find a secret. The specification never contains
// the secret itself, and has one of these forms:
//
//	file:/run/pin        a file that only its owner and group can access
//	credential:NAME      a systemd credential ($CREDENTIALS_DIRECTORY/NAME)
//	fd:3                 an inherited file descriptor, which can be read only once
//	prompt               the terminal, without echo
//
// The returned Source normalises text: it decodes what has a byte-order mark, and strips that mark
// and surrounding white space. Other input loses at most a final line break, and 32 bytes of binary
// data are left unchanged. An empty secret is an error.
//
// The parameter what describes the secret in prompts and errors, for example "PIN".
func ParseSource(source, what string) (Source, error) { return secret.ParseSource(source, what) }

// Token is a device together with the sources of its PINs.
type Token struct {
	Device
	// PIN provides the user PIN, and is called once for each login. It is nil if the device needs no PIN.
	PIN Source
	// PINDerived is true if the PIN is derived solely from the device's seal secret (see Reseal), so that no
	// other source can provide a different PIN.
	PINDerived bool
	// SOPIN provides the SO-PIN, and is called only to initialise or provision the device and to unblock
	// its PIN. The result is never cached, so provisioning calls SOPIN more than once. If SOPIN is nil,
	// an operator must enter the SO-PIN.
	SOPIN Source
	// SOPINStored is true if SOPIN reads a file, and so has no side effects, unlike a prompt or a file descriptor.
	// A node then also calls SOPIN once after it starts, to warn if the SO-PIN is the publicly known default.
	SOPINStored bool
	// Weakness is a warning for status reports about the protection of the keys, for example that the seal
	// secret is stored beside the device's file. It is empty if no weakness was known when the device was opened.
	// Use [Token.CurrentWeakness] for an up-to-date value.
	Weakness string
	// Inspect determines the current weakness, which supersedes Weakness. It is nil if the weakness never changes.
	Inspect func(ctx context.Context) (weakness string, err error)
	// Pulled receives a value when the device is unplugged while idle, so that the host can check it
	// immediately. If Pulled is nil, the next operation or health check detects the removal.
	Pulled <-chan struct{}
	// Reseal switches the device from the host's present seal secret to the next one. The seal secret is the
	// secret under which the device is encrypted at rest, or from which its PINs are derived. Reseal is atomic
	// and idempotent. It returns [ErrOwnSeal], without changing anything, if the device cannot use the host's
	// secret. Reseal is nil if the device does not depend on that secret.
	Reseal func(ctx context.Context, present, next *Secret) error
}

// WeaknessUnknown is the prefix of the weakness reported for a device that could not be checked. The reason follows it.
const WeaknessUnknown = "the protection of its keys is unknown: "

// CurrentWeakness describes why the device currently protects its keys less well than it could. The result is
// empty if no weakness was found, and begins with [WeaknessUnknown] if the device could not be checked.
func (t Token) CurrentWeakness(ctx context.Context) string {
	if t.Inspect == nil {
		return t.Weakness
	}
	weakness, err := t.Inspect(ctx)
	if err != nil {
		return WeaknessUnknown + "the device did not answer the check"
	}
	return weakness
}

// Slot identifies the storage location of one key in a device. Slots are numbered from 1 to Info.Slots.
// The host allocates them; a driver never chooses one.
type Slot uint32

// ShareSize is the length in bytes of a share for ImportShare, and of a DKEK.
const ShareSize = 32

// KCV is a DKEK's key check value: the first 8 bytes of SHA-256(DKEK).
type KCV [8]byte

// Device is the interface that an HSM driver implements. Its methods may be called concurrently;
// a driver serialises the calls that its hardware cannot run at the same time.
//
// If a method returns an error that is neither an *[Error] nor a context error, the outcome is
// unknown: call List or Info to learn the device's state. Methods check ctx before they start and,
// where they can, while they wait. A cancelled operation may still take effect.
//
// A change is immediately visible to later calls. It is durable once a Sync that started after the
// change has succeeded.
type Device interface {
	// Info identifies the device and reports its state. It works without a login and on a blank
	// device.
	Info(ctx context.Context) (Info, error)
	// Capabilities reports what the device supports. Drivers probe the device instead of assuming this.
	Capabilities() Capabilities

	// Initialise wipes the device and prepares it for a DKEK of options.Shares shares. Unless the
	// device is blank, options.SOPIN must be its current SO-PIN, although some hardware does not check it.
	Initialise(ctx context.Context, options InitOptions) error
	// ImportShare imports one share of [ShareSize] bytes, which the device XORs with the previous
	// shares. It requires a login, and returns [ErrTooManyShares] if the DKEK is already complete.
	// The caller still owns share and must wipe it.
	ImportShare(ctx context.Context, share *Secret) (DKEKStatus, error)
	// DKEK reports how many shares are expected and missing and, once none is missing, the KCV.
	// It requires a login.
	DKEK(ctx context.Context) (DKEKStatus, error)

	// Generate generates a key in an empty slot. Its errors include [ErrSlotUsed], [ErrSharesMissing],
	// [ErrFull] and [ErrUnsupported].
	Generate(ctx context.Context, slot Slot, keyType KeyType, attributes Attributes) (Object, error)
	// List reads every object from the device and returns them in slot order. The result includes
	// objects that other programs have stored and that Initialise would destroy. On a blank device
	// without objects, List returns [ErrNotInitialised].
	List(ctx context.Context) ([]Object, error)
	// Delete empties a slot. If the slot is empty already, the error is [ErrNoKey].
	Delete(ctx context.Context, slot Slot) error
	// Wrap returns the key encrypted under the DKEK, the only form in which a private key
	// leaves the device. kind must be one of Capabilities().BlobKinds, or empty to select the first
	// of them. For any other kind, Wrap returns [ErrUnsupported].
	Wrap(ctx context.Context, slot Slot, kind string) ([]byte, error)
	// Unwrap imports a wrapped key into an empty slot. The caller must check that the returned public
	// key is the expected one, and test it with an operation on the imported key.
	//
	// The slot remains empty after these errors:
	//
	//   - [ErrWrongDKEK]: the blob was wrapped under a different DKEK.
	//   - [ErrBadBlob]: the blob is damaged, or the driver can tell that its type is not attributes.Type.
	//   - [ErrUnsupported]: the blob's kind is not among Capabilities().BlobKinds.
	//   - *[ClashError]: the key conflicts with another key in the device.
	Unwrap(ctx context.Context, slot Slot, blob []byte, attributes Attributes) (Object, error)
	// Sync waits until all earlier changes are durable. It returns immediately on a device that
	// persists each change before it responds.
	Sync(ctx context.Context) error

	// Sign signs a digest (RSA, ECDSA) or a message (Ed25519, ML-DSA). An RSA signature is as long as
	// the modulus, an ECDSA signature is in ASN.1 DER, and an Ed25519 signature has 64 bytes. With an
	// HMAC key, Sign returns the HMAC of a message of up to Capabilities().MaxCMAC bytes.
	Sign(ctx context.Context, slot Slot, input []byte, options SignOptions) ([]byte, error)
	// Decrypt decrypts with an RSA key. If the decryption fails, the error is [ErrDecryption]
	// and does not reveal the cause.
	Decrypt(ctx context.Context, slot Slot, ciphertext []byte, options DecryptOptions) ([]byte, error)
	// ECDH performs a Diffie-Hellman key agreement. peer must be an uncompressed point, 04 || X || Y,
	// on the key's curve. The result is the X coordinate of the shared point, padded to the field size.
	ECDH(ctx context.Context, slot Slot, peer []byte) (*Secret, error)
	// Seal encrypts with AES-GCM and returns nonce || ciphertext || tag, with a random 12-byte nonce and
	// a 16-byte tag. It returns [ErrTooLarge] if plaintext exceeds Capabilities().MaxSeal bytes.
	Seal(ctx context.Context, slot Slot, plaintext, additional []byte) ([]byte, error)
	// Open decrypts the output of Seal. It returns [ErrDecryption] if authentication fails.
	Open(ctx context.Context, slot Slot, sealed, additional []byte) ([]byte, error)
	// CMAC returns the 16-byte AES-CMAC (RFC 4493, SP 800-38B) of message.
	CMAC(ctx context.Context, slot Slot, message []byte) ([]byte, error)
	// Random returns n bytes from the device's random number generator. n must not exceed [MaxRandom].
	Random(ctx context.Context, n int) ([]byte, error)

	// Login sends the user PIN once. A wrong PIN consumes one try and results in a *[PINError].
	//
	// All methods that use keys, shares or the random number generator require a login, and return
	// [ErrNotLoggedIn] without one. That can happen at any time, because the login state belongs to
	// the device and not to this handle.
	Login(ctx context.Context, pin *Secret) error
	// Tries reports how many PIN attempts remain, without consuming one.
	Tries(ctx context.Context) (PINTries, error)
	// ChangePIN replaces the user PIN.
	ChangePIN(ctx context.Context, old, new *Secret) error
	// UnblockPIN uses the SO-PIN to set a new user PIN and to reset its retry counter.
	UnblockPIN(ctx context.Context, soPIN, new *Secret) error

	// Close releases the device. Calls in progress may fail with [ErrGone].
	Close() error
}

// MaxRandom is the maximum number of bytes that one call to Random may return.
const MaxRandom = 64 << 10

// State is the initialisation state of a device.
type State string

// The states of a device.
const (
	Blank         State = "blank"          // never initialised, or wiped
	SharesMissing State = "shares missing" // initialised, DKEK incomplete
	Ready         State = "ready"          // DKEK complete
	NoBackup      State = "no backup"      // initialised without shares: no key can leave it
)

// Info describes a device's identity and current state.
type Info struct {
	Kind        string // "soft", "smartcard-hsm", "pkcs11"
	Serial      string // the permanent serial number, in printable characters
	Label       string
	Model       string
	Firmware    string
	Certificate []byte // the device's own certificate, or nil if it has none
	State       State
	StateHidden bool // the true state is visible only after a login; until then, State is Ready
	LoggedIn    bool
	Slots       int // the maximum number of keys
	FreeSlots   int // a lower bound on the number of further keys that fit, or -1 if unknown
	FreeBytes   int // the free key memory, or -1 if unknown
	HiddenKeys  int // how many keys the last List omitted because they belong to the PKCS #11 token's owner
}

// The blob kinds, which are the formats of wrapped keys. A key can be copied only to devices that
// support its blob kind.
const (
	BlobSmartCardHSM = "smartcard-hsm"
	BlobPKCS11       = "pkcs11"
	BlobYubiHSM      = "yubihsm"
)

// Capabilities describes what a device supports.
type Capabilities struct {
	// Types lists the key types that the device can store and use.
	Types []KeyType
	// HeldOnly is the subset of Types that the device may import and use, but must not generate.
	// See [Capabilities.Makes].
	HeldOnly []KeyType
	// BlobKinds are the kinds of blob that the device reads and writes. Wrap writes the first
	// one by default. The list is empty if the device cannot wrap keys.
	BlobKinds []string
	Combines  bool // the device XORs imported shares itself; otherwise its host does
	MaxSeal   int  // the maximum plaintext size for Seal, in bytes
	MaxCMAC   int  // the maximum message size for CMAC and HMAC, in bytes
}

// Wraps reports whether the device can export wrapped keys. If it cannot, no keys may be generated
// in it: see [ErrWrapsNothing].
func (c Capabilities) Wraps() bool { return len(c.BlobKinds) > 0 }

// Supports reports whether the device can hold and use keys of this type.
func (c Capabilities) Supports(keyType KeyType) bool {
	return slices.Contains(c.Types, keyType)
}

// Makes reports whether the device can generate keys of this type and restore them from a backup.
// Generate rejects all other types. A supported type can be excluded, because some devices generate
// guessable keys but can safely use keys that were generated elsewhere.
func (c Capabilities) Makes(keyType KeyType) bool {
	return c.Supports(keyType) && !slices.Contains(c.HeldOnly, keyType)
}

// CanHold reports whether the device can hold a key of this type that was wrapped as this
// kind of blob.
func (c Capabilities) CanHold(keyType KeyType, kind string) bool {
	return c.Supports(keyType) && slices.Contains(c.BlobKinds, kind)
}

// InitOptions holds the parameters for initialising a device.
type InitOptions struct {
	Label  string  // up to 32 bytes
	SOPIN  *Secret // 8 bytes, or the 16 hexadecimal digits that encode them
	PIN    *Secret // the new user PIN; see CheckPIN for its format
	Tries  int     // wrong PINs until the PIN is blocked: 1 to 10, or fewer for a short PIN; 0 means 3
	Shares int     // the number of shares that form the DKEK, 1 to 255
}

// DKEKStatus describes the progress of importing a DKEK.
type DKEKStatus struct {
	Shares  int // the total number of shares expected, or 0 if the device makes no backups
	Missing int // the number of shares that have yet to be imported
	KCV     KCV // zero until Missing is 0
}

// Attributes holds the metadata that a device stores with a key, and hints for Unwrap.
type Attributes struct {
	// Label is a human-readable name of up to [MaxLabel] bytes.
	Label string
	// Tag is an opaque value of up to [MaxTag] bytes, which the device stores unchanged for the host.
	Tag []byte
	// Type is the type of the key in a blob passed to Unwrap, or empty if the host does not know it. A
	// device may have no other way to distinguish AES-192 from AES-256, since their blobs have the
	// same length. Generate ignores this field, and it is empty in an [Object].
	Type KeyType
	// Expected is the public key of a blob passed to Unwrap, or nil if the host does not know it. A
	// device may have no other way to learn an RSA key's exponent. A driver verifies this key before
	// returning it as Object.Public. Generate ignores this field, and it is nil in an [Object].
	Expected crypto.PublicKey
}

// The maximum lengths of the label and the tag in [Attributes], in bytes.
const (
	MaxLabel = 64
	MaxTag   = 40
)

// Object describes a key or another object in a device, such as a certificate.
type Object struct {
	Slot Slot
	// Type is one of [KeyTypes] for a usable key. For any other object, Type is either empty or the
	// device's own description, such as "certificate" or "rsa-1536", and Type.Family() is empty.
	Type KeyType
	// Public is an *rsa.PublicKey, *ecdsa.PublicKey, ed25519.PublicKey or *mldsa.PublicKey (crypto/mldsa).
	// It is nil for a symmetric key, or if the device did not store the public key.
	Public crypto.PublicKey
	Attributes
	// ID is the key's PKCS #11 identifier, CKA_ID. List and [Peeker.Peek] set it for the keys of other programs in a
	// card or a PKCS #11 token, and may set it for any key.
	ID []byte
	// Attestation is set only by Generate, and only if the device has signed a statement about the new key.
	Attestation *Attestation
	// Certificate is set only by List and Peek, and only if the device stores a certificate as a part of the key.
	// Devices whose certificates are separate objects list them as such.
	Certificate *StoredCertificate
	// KeySlot is set for a certificate that remains from a deleted key. It is the empty slot of that key. Generate and
	// Unwrap overwrite the certificate if they are called with this slot.
	KeySlot Slot
}

// StoredCertificate is an X.509 certificate that another program has stored with a key. It is deleted with the key.
type StoredCertificate struct {
	Slot Slot   // Delete with this slot removes only the certificate
	DER  []byte // not verified
}

// Scheme is a signature or encryption scheme.
type Scheme string

// The supported schemes.
const (
	ECDSA    Scheme = "ecdsa"
	EdDSA    Scheme = "ed25519"
	MLDSA    Scheme = "mldsa" // pure ML-DSA in the hedged (randomised) variant, with an empty context
	HMAC     Scheme = "hmac"
	PKCS1v15 Scheme = "pkcs1v15" // RSASSA-PKCS1-v1_5 and RSAES-PKCS1-v1_5
	PSS      Scheme = "pss"      // salt as long as the hash, MGF1 with the same hash
	OAEP     Scheme = "oaep"     // MGF1 with the same hash
)

// SignOptions selects the signature scheme and hash function for Sign.
type SignOptions struct {
	Scheme Scheme
	// Hash is the hash function that produced the digest, and its size must match the input. It is zero
	// for Ed25519 and ML-DSA, and for PKCS1v15 over an input without DigestInfo. For HMAC, it is the
	// hash function that the device applies to the message.
	Hash crypto.Hash
}

// DecryptOptions selects the padding scheme for Decrypt.
type DecryptOptions struct {
	Scheme Scheme      // PKCS1v15 or OAEP
	Hash   crypto.Hash // the OAEP hash function
	Label  []byte      // the OAEP label
}

// PINTries holds the retry counters of the user PIN and the SO-PIN. A correct user PIN always resets
// its counter, but a correct SO-PIN does not do so on every device.
type PINTries struct {
	User, SO       int // the remaining tries, or -1 if unknown
	UserMax, SOMax int // the maximum number of tries, or -1 if unknown
	// UserRight and SORight are for devices that report no counters. Each is true if the device
	// reports that no wrong PIN has been entered since the last correct one.
	UserRight, SORight bool
}
