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

// Source fetches a PIN or another secret each time it is needed: func(context.Context)
// (*Secret, error). The caller wipes the result, so a Source never returns the same Secret
// twice.
type Source = secret.Source

// NewSecret moves b into a Secret and wipes b.
func NewSecret(b []byte) *Secret { return secret.Take(b) }

// ParseSource parses the name of a secret's source, never the secret itself:
//
//	file:/run/pin        a file that others than its owner and group cannot touch
//	credential:NAME      a systemd credential ($CREDENTIALS_DIRECTORY/NAME)
//	fd:3                 an inherited descriptor, readable once
//	prompt               the terminal, without echo
//
// One newline at the end is not part of the secret, except if the secret is 32 bytes that are
// no text. An empty secret is refused. The parameter what names the secret in prompts and
// errors.
func ParseSource(source, what string) (Source, error) { return secret.ParseSource(source, what) }

// Token is a device together with the sources of its PINs.
type Token struct {
	Device
	// PIN is called once for each login. Nil: the device needs none.
	PIN Source
	// PINDerived means that PIN is derived only from the secret that seals this device, so no
	// other source can have another PIN.
	PINDerived bool
	// SOPIN is called only to initialise, provision and unblock. Its result is never kept, so a
	// provision calls it more than once. Nil: there is no source, and somebody must enter the
	// SO-PIN.
	SOPIN Source
	// Weakness says why this device protects less than it could, in words for status ("one disk
	// is the DKEK"). Empty: no known weakness. It is what was known when the device was opened: see
	// [Token.CurrentWeakness].
	Weakness string
	// Inspect finds out the device's present weakness, which replaces Weakness. Nil: it never changes.
	Inspect func(ctx context.Context) (weakness string, err error)
	// Pulled has a value after the device was pulled while it was idle, so that the host can check it
	// at once. Nil: the next use or check finds out.
	Pulled <-chan struct{}
	// Reseal replaces the host's present seal secret with the next one, where this device is
	// sealed with it or derives its PINs from it. It changes everything or nothing, and may be
	// repeated. It returns [ErrOwnSeal], before any change, if the device cannot follow the
	// host's secret. Nil: nothing here depends on that secret.
	Reseal func(ctx context.Context, present, next *Secret) error
}

// WeaknessUnknown begins the weakness of a device that could not be checked. The reason follows.
const WeaknessUnknown = "the protection of its keys is unknown: "

// CurrentWeakness says why the device protects less than it could now. It is empty if no weakness was
// found, and begins with [WeaknessUnknown] if the device could not be checked.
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

// Slot is the number of a place for one key in a device, 1 to Info.Slots. The host allocates
// slots; a driver never chooses one.
type Slot uint32

// ShareSize is the length in bytes of a share for ImportShare, and of a DKEK.
const ShareSize = 32

// KCV is a DKEK's key check value: the first 8 bytes of SHA-256(DKEK).
type KCV [8]byte

// Device is one HSM. Every method may be called concurrently; a driver serialises the calls
// that its hardware cannot run at the same time. If a method returns an error that is neither
// an *[Error] nor a context error, its outcome is unknown: call List or Info before you rely on
// it. Methods check ctx before they start and, where they can, while they wait. An operation
// that ctx has ended may still take effect.
//
// Every change is visible to later calls at once. It is durable after a Sync that began after
// it.
type Device interface {
	// Info identifies the device and reports its state. It works without a login and on a blank
	// device.
	Info(ctx context.Context) (Info, error)
	// Capabilities reports what the device can do. Drivers probe this and do not assume it.
	Capabilities() Capabilities

	// Initialise wipes the device and prepares it for a DKEK of options.Shares shares. Unless
	// the device is blank, the SO-PIN must be its present one, except if the hardware does not
	// check it.
	Initialise(ctx context.Context, options InitOptions) error
	// ImportShare gives the device one share of ShareSize bytes, which the device XORs with the
	// earlier ones. A surplus share is [ErrTooManyShares]. The caller keeps the share and must
	// wipe it. Needs a login.
	ImportShare(ctx context.Context, share *Secret) (DKEKStatus, error)
	// DKEK reports how many shares were imported and, once none is missing, the KCV. Needs a
	// login.
	DKEK(ctx context.Context) (DKEKStatus, error)

	// Generate makes a key in an empty slot. Errors: ErrSlotUsed, ErrSharesMissing, ErrFull,
	// ErrUnsupported.
	Generate(ctx context.Context, slot Slot, keyType KeyType, attributes Attributes) (Object, error)
	// List returns every object, in slot order, as read from the device itself: its keys, and what
	// other programs keep there and would lose by Initialise. On a blank device without any object
	// it returns [ErrNotInitialised].
	List(ctx context.Context) ([]Object, error)
	// Delete empties a slot. If the slot is empty already, the error is [ErrNoKey].
	Delete(ctx context.Context, slot Slot) error
	// Wrap returns the key encrypted under the DKEK, the only form in which a private key
	// leaves the device. kind is one of Capabilities().BlobKinds, or empty for the first; any
	// other kind is [ErrUnsupported].
	Wrap(ctx context.Context, slot Slot, kind string) ([]byte, error)
	// Unwrap puts a wrapped key into an empty slot. Errors: [ErrWrongDKEK] for a blob under
	// another DKEK; [ErrBadBlob] for a damaged blob, or for one that visibly holds another type
	// than attributes.Type; [ErrUnsupported] for a kind of blob that is not among
	// Capabilities().BlobKinds; *[ClashError] if the device cannot hold the key together with
	// another one. After these errors, no key stays in the slot. The caller must check that the
	// returned public key is the expected one, and let the key prove it.
	Unwrap(ctx context.Context, slot Slot, blob []byte, attributes Attributes) (Object, error)
	// Sync returns when all earlier changes are durable. Devices that store before they answer
	// return at once.
	Sync(ctx context.Context) error

	// Sign signs a digest (RSA, ECDSA) or a message (Ed25519, ML-DSA). RSA signatures
	// have the modulus' length, ECDSA ones are ASN.1 DER, Ed25519 ones 64 bytes. With an HMAC key
	// it returns the HMAC of a message of up to Capabilities().MaxCMAC bytes.
	Sign(ctx context.Context, slot Slot, input []byte, options SignOptions) ([]byte, error)
	// Decrypt decrypts with an RSA key. If the decryption fails, the error is [ErrDecryption]
	// and does not say why.
	Decrypt(ctx context.Context, slot Slot, ciphertext []byte, options DecryptOptions) ([]byte, error)
	// ECDH agrees with a peer's public key on the key's own curve. peer is an uncompressed
	// point, 04 || X || Y. The result is the X coordinate of the shared point, as long as the
	// curve's field.
	ECDH(ctx context.Context, slot Slot, peer []byte) (*Secret, error)
	// Seal encrypts with AES-GCM and returns nonce (12, random) || ciphertext
	// || tag (16). More than Capabilities().MaxSeal bytes is ErrTooLarge.
	Seal(ctx context.Context, slot Slot, plaintext, additional []byte) ([]byte, error)
	// Open reverses Seal; a wrong tag is [ErrDecryption].
	Open(ctx context.Context, slot Slot, sealed, additional []byte) ([]byte, error)
	// CMAC returns the 16-byte AES-CMAC (RFC 4493, SP 800-38B) of message.
	CMAC(ctx context.Context, slot Slot, message []byte) ([]byte, error)
	// Random returns n bytes from the device's own generator, n up to MaxRandom.
	Random(ctx context.Context, n int) ([]byte, error)

	// Login sends the user PIN once. A wrong PIN is a *[PINError] and costs a try. All methods
	// that use keys, shares or the random generator need a login, and return [ErrNotLoggedIn]
	// without one. That can happen at any time: the login belongs to the device, not to this
	// handle.
	Login(ctx context.Context, pin *Secret) error
	// Tries reports how many wrong PINs are left, without spending one.
	Tries(ctx context.Context) (PINTries, error)
	// ChangePIN replaces the user PIN.
	ChangePIN(ctx context.Context, old, new *Secret) error
	// UnblockPIN uses the SO-PIN to set a new user PIN, and restores all its tries.
	UnblockPIN(ctx context.Context, soPIN, new *Secret) error

	// Close releases the device. Running calls may fail with ErrGone.
	Close() error
}

// MaxRandom is the most bytes that one Random call may return.
const MaxRandom = 64 << 10

// State says whether a device is ready for use.
type State string

const (
	Blank         State = "blank"          // never initialised, or wiped
	SharesMissing State = "shares missing" // initialised, DKEK incomplete
	Ready         State = "ready"          // DKEK complete
	NoBackup      State = "no backup"      // initialised without shares: no key can leave it
)

// Info identifies a device.
type Info struct {
	Kind        string // "soft", "smartcard-hsm", "pkcs11"
	Serial      string // permanent, printable
	Label       string
	Model       string
	Firmware    string
	Certificate []byte // the device's own certificate, or nil if it has none
	State       State
	StateHidden bool // only the device's user sees its state: State is Ready until a login
	LoggedIn    bool
	Slots       int // the most keys that fit
	FreeSlots   int // at least this many more keys fit; -1: unknown
	FreeBytes   int // free key memory; -1: unknown
	HiddenKeys  int // how many keys of a token's owner the last List left out
}

// Kinds of blob, which are formats of wrapped keys. A key can only move to devices that read
// its kind of blob.
const (
	BlobSmartCardHSM = "smartcard-hsm"
	BlobPKCS11       = "pkcs11"
	BlobYubiHSM      = "yubihsm"
)

// Capabilities says what a device can do.
type Capabilities struct {
	// Types are the types of keys that the device holds and uses.
	Types []KeyType
	// HeldOnly are those of Types of which no key may be made in the device: see Makes.
	HeldOnly []KeyType
	// BlobKinds are the kinds of blob that the device reads and writes. Wrap writes the first
	// one by default. Empty: see Wraps.
	BlobKinds []string
	Combines  bool // XORs imported shares itself; otherwise its host does
	MaxSeal   int  // largest plaintext of Seal in bytes
	MaxCMAC   int  // largest message of CMAC in bytes
}

// Wraps reports whether keys can leave the device. If not, no keys may be made there: see
// [ErrWrapsNothing].
func (c Capabilities) Wraps() bool { return len(c.BlobKinds) > 0 }

// Supports reports whether the device can hold and use keys of this type.
func (c Capabilities) Supports(keyType KeyType) bool {
	return slices.Contains(c.Types, keyType)
}

// Makes reports whether keys of this type can also be made in the device, and restored from a
// backup. Generate refuses all others. Some devices make keys that can be guessed, and hold good
// ones from elsewhere.
func (c Capabilities) Makes(keyType KeyType) bool {
	return c.Supports(keyType) && !slices.Contains(c.HeldOnly, keyType)
}

// CanHold reports whether the device can hold a key of this type that was wrapped as this
// kind of blob.
func (c Capabilities) CanHold(keyType KeyType, kind string) bool {
	return c.Supports(keyType) && slices.Contains(c.BlobKinds, kind)
}

// InitOptions says how to initialise a device.
type InitOptions struct {
	Label  string  // up to 32 bytes
	SOPIN  *Secret // 8 bytes, or the 16 hexadecimal digits that encode them
	PIN    *Secret // see CheckPIN
	Tries  int     // wrong PINs until blocked, 1 to 10, or fewer for a short PIN; 0 is 3
	Shares int     // how many shares make the DKEK, 1 to 255
}

// DKEKStatus says how many shares of a DKEK are there.
type DKEKStatus struct {
	Shares  int // expected in all; 0: the device makes no backups
	Missing int
	KCV     KCV // zero until Missing is 0
}

// Attributes are what a device stores with a key for its host.
type Attributes struct {
	// Label is for people, up to MaxLabel bytes.
	Label string
	// Tag is for the host, up to MaxTag bytes, stored as given.
	Tag []byte
	// Type tells Unwrap which type of key a blob holds; empty if the host does not know. A
	// device may have no other way to tell AES-192 from AES-256, since their blobs have the
	// same length. Generate ignores Type, and an Object has it empty.
	Type KeyType
	// Expected tells Unwrap which public key the blob should have; nil if the host does not know. A
	// device may have no other way to learn an RSA key's exponent. A driver returns it only after it
	// has verified it. Generate ignores Expected, and an Object has it nil.
	Expected crypto.PublicKey
}

// Limits of Attributes, in bytes.
const (
	MaxLabel = 64
	MaxTag   = 40
)

// Object is one key as the device lists it, or another object, such as a certificate.
type Object struct {
	Slot Slot
	// Type is one of [KeyTypes]. If an object has none of these types, it cannot be used here. Then
	// Type is what the device calls it, such as "certificate" or "rsa-1536", or empty, and its
	// Family is empty.
	Type KeyType
	// Public is *rsa.PublicKey, *ecdsa.PublicKey, ed25519.PublicKey or *mldsa.PublicKey of filippo.io/mldsa;
	// nil for a symmetric key, and if the device did not keep the public key.
	Public crypto.PublicKey
	Attributes
	// ID is the key's CKA_ID. List and Peek set it for the keys of other programs in a card or a PKCS #11 token, and
	// may set it for any key.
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
	MLDSA    Scheme = "mldsa" // pure and hedged, with an empty context
	HMAC     Scheme = "hmac"
	PKCS1v15 Scheme = "pkcs1v15" // RSASSA-PKCS1-v1_5 and RSAES-PKCS1-v1_5
	PSS      Scheme = "pss"      // salt as long as the hash, MGF1 with the same hash
	OAEP     Scheme = "oaep"     // MGF1 with the same hash
)

// SignOptions says how Sign signs.
type SignOptions struct {
	Scheme Scheme
	// Hash is the hash that made the digest. Its size must be that of the input. Zero for
	// Ed25519 and ML-DSA, and for PKCS1v15 over an input without DigestInfo. For HMAC it is the
	// hash that the device applies to the message.
	Hash crypto.Hash
}

// DecryptOptions says how Decrypt decrypts.
type DecryptOptions struct {
	Scheme Scheme      // PKCS1v15 or OAEP
	Hash   crypto.Hash // of OAEP
	Label  []byte      // of OAEP
}

// PINTries says how many wrong PINs are left.
type PINTries struct {
	User, SO       int // left; -1: unknown
	UserMax, SOMax int // maximum; -1: unknown. A right PIN always restores User, but not always SO
	// UserRight and SORight are for devices that do not count tries. True: the device reports
	// no wrong PIN since the last right one.
	UserRight, SORight bool
}
