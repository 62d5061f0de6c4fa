package hsm

import "context"

// This file declares the optional interfaces of a Device. Callers detect them with a type assertion.
// A wrapper, which is a Device that forwards calls to another, may implement an interface that the
// underlying device does not.

// SOPINChanger is a [Device] whose SO-PIN can be changed without erasing its keys.
type SOPINChanger interface {
	// ChangeSOPIN replaces the SO-PIN. If old is wrong, it returns a *[PINError], and one try is
	// permanently lost.
	ChangeSOPIN(ctx context.Context, old, new *Secret) error
}

// Peeker is a [Device] that can list its objects without a login. This lets an operator who does not
// know the PIN inspect a device before wiping it.
type Peeker interface {
	// Peek lists the same objects as List, in slot order, without a login and without changing the device.
	// The device's descriptions are not verified, and Type and Public may be empty. A blank device has
	// no objects.
	Peek(ctx context.Context) ([]Object, error)
}

// Trier is a [Device] that can probe whether it supports a DKEK. Other devices are assumed to support one.
type Trier interface {
	// TryDKEK returns nil if the device can hold a DKEK. It creates temporary objects and changes
	// nothing else. Its errors include:
	//
	//   - [ErrWrapsNothing]: the device cannot hold a DKEK. The error's detail gives the reason.
	//   - [ErrNotLoggedIn]: the probe requires a login.
	//   - Any other [ErrUnsupported]: the device can hold a DKEK, but cannot generate, use and restore keys
	//     of the types that the error's detail lists.
	TryDKEK(ctx context.Context) error
}

// DKEKClearer is a [Device] whose user may be able to clear the DKEK without erasing the keys. It must
// be used only to test for that weakness, on a device with a disposable DKEK.
type DKEKClearer interface {
	// ClearDKEK tries to clear the DKEK, and reports whether the device did so. [ErrUnsupported] means
	// that no request was sent to the device.
	ClearDKEK(ctx context.Context) (cleared bool, err error)
}

// TagKeySize is the length in bytes of the tag prefix by which a [Searcher] looks up objects.
// A tag is the opaque value that the calling program stores with a key: see [Attributes].
const TagKeySize = 16

// Searcher is a [Device] that offers lookups because it can hold so many objects that List is slow.
// A wrapper returns [ErrUnsupported] if the underlying device is not a Searcher.
type Searcher interface {
	// Find returns the objects whose tags begin with tag, as List would return them. It does not scan other objects.
	Find(ctx context.Context, tag [TagKeySize]byte) ([]Object, error)
	// Select returns the objects for which wants returns true, as List would return them. It calls wants once
	// for each object, in unspecified order. Skipping an object is cheaper than listing it.
	Select(ctx context.Context, wants func(Summary) bool) ([]Object, error)
}

// Summary is the part of an [Object] that a [Searcher] can provide cheaply. Its slices are valid only
// during the callback that receives it.
type Summary struct {
	Slot Slot
	Type KeyType
	Tag  []byte
	// Public is the suffix of the key's SubjectPublicKeyInfo that distinguishes it from other keys of its type.
	// It is empty for a symmetric key and for RSA.
	Public []byte
}

// DKEKChanger is a [Device] whose DKEK can be replaced without erasing its keys. A wrapper returns
// [ErrUnsupported] if the underlying device is not a DKEKChanger.
type DKEKChanger interface {
	// ChangeDKEK atomically replaces the DKEK of a device that is [Ready]. It requires a login.
	// The change is durable when ChangeDKEK returns.
	ChangeDKEK(ctx context.Context, dkek *Secret) error
}

// Attestation is the statement that a device signed when it generated a key pair. The driver has not verified it.
type Attestation struct {
	Format    string // such as [AttestationCVC]
	Statement []byte // the signed statement, exactly as the device returned it
	Chain     []byte // the device's certificates, as it stores them
}

// AttestationCVC is the attestation format of a SmartCard-HSM, based on card verifiable certificates (CVC). The
// statement is an authenticated request as defined in BSI TR-03110, and the chain is the card's file 2F02.
const AttestationCVC = "sc-hsm-cvc"

// Attester is a [Device] that signs an attestation when it generates a key pair, and cannot sign it again later.
type Attester interface {
	// Attestations returns the files that contain the attestations and the device's certificates,
	// keyed by their names in the device.
	Attestations(ctx context.Context) (map[string][]byte, error)
}

// KeyDetails holds additional data that another program may have stored with a key.
type KeyDetails struct {
	Certificate []byte // X.509 in DER, not verified; nil if there is none
	Counted     bool   // the key has a usage counter, which limits its number of operations
}

// KeyInspector is a Device whose keys can have [KeyDetails].
type KeyInspector interface {
	// InspectKey returns the details of the key in slot.
	InspectKey(ctx context.Context, slot Slot) (KeyDetails, error)
}

// InspectKey returns the details of the key in slot, or the zero value if device is not a [KeyInspector].
func InspectKey(ctx context.Context, device Device, slot Slot) (KeyDetails, error) {
	if inspector, ok := device.(KeyInspector); ok {
		return inspector.InspectKey(ctx, slot)
	}
	return KeyDetails{}, nil
}
