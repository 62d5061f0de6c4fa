package hsm

import "context"

// SOPINChanger is a Device whose SO-PIN can be replaced while its keys stay.
type SOPINChanger interface {
	// ChangeSOPIN replaces the SO-PIN. A wrong old one is a *[PINError] and permanently costs a
	// try.
	ChangeSOPIN(ctx context.Context, old, new *Secret) error
}

// Peeker is a Device that lists its objects without a login. That helps before a device is wiped
// by somebody who does not know its PIN.
type Peeker interface {
	// Peek lists the same objects as List without a login, in slot order, as the device describes
	// them. Nothing is proven, and Type and Public may be empty. Peek changes nothing. A blank
	// device has no objects.
	Peek(ctx context.Context) ([]Object, error)
}

// Trier is a Device that can find out whether it is able to hold a DKEK. Others always are.
type Trier interface {
	// TryDKEK returns nil if the device can hold a DKEK. It makes temporary objects and changes
	// nothing else. The error is [ErrWrapsNothing], with the reason as its detail, if the device
	// cannot, and [ErrNotLoggedIn] if only its user can find out. Any other [ErrUnsupported] means that
	// it can hold a DKEK, but cannot make and restore keys of all its types: the detail names them.
	TryDKEK(ctx context.Context) error
}

// DKEKClearer is a device whose user may be able to clear the DKEK and keep the keys. Only a test of
// that weakness may call it, on a device with a throw-away DKEK.
type DKEKClearer interface {
	// ClearDKEK reports whether the device has done it. ErrUnsupported means that it was not asked.
	ClearDKEK(ctx context.Context) (cleared bool, err error)
}

// TagKeySize is by how many bytes at the beginning of their tags a [Searcher] finds objects.
const TagKeySize = 16

// Searcher is a Device that can hold so many objects that List takes long. One that wraps another device
// returns [ErrUnsupported] if that is none.
type Searcher interface {
	// Find returns those objects of List whose tags begin with these bytes. It does not go through the others.
	Find(ctx context.Context, tag [TagKeySize]byte) ([]Object, error)
	// Select returns those objects of List for whose summaries wants returns true. It calls wants once for
	// each object, in no order. The others cost less than in List.
	Select(ctx context.Context, wants func(Summary) bool) ([]Object, error)
}

// Summary is the part of an [Object] that a [Searcher] has at hand. Its slices are valid only during the call.
type Summary struct {
	Slot Slot
	Type KeyType
	Tag  []byte
	// Public is the end of the key's SubjectPublicKeyInfo that tells it from all other keys of its type.
	// It is empty for a symmetric key and for RSA.
	Public []byte
}

// DKEKChanger is a Device that takes another DKEK and keeps its keys. One that wraps another device returns
// [ErrUnsupported] if that is none.
type DKEKChanger interface {
	// ChangeDKEK replaces the DKEK of a device that is ready, in one step that is durable when it returns. It needs a login.
	ChangeDKEK(ctx context.Context, dkek *Secret) error
}

// Attestation is what a device signed when it made a key pair. The driver has not verified it.
type Attestation struct {
	Format    string // such as [AttestationCVC]
	Statement []byte // as the device gave it
	Chain     []byte // the device's certificates, as it stores them
}

// AttestationCVC is the format of a SmartCard-HSM. The statement is an authenticated request of BSI TR-03110, and the
// chain is the card's file 2F02.
const AttestationCVC = "sc-hsm-cvc"

// Attester is a Device that signs a statement when it makes a key pair, and never again.
type Attester interface {
	// Attestations returns the files with these statements and with the device's certificates, by their names in the device.
	Attestations(ctx context.Context) (map[string][]byte, error)
}

// KeyDetails is what another program may have stored with a key.
type KeyDetails struct {
	Certificate []byte // X.509 in DER, not verified; nil if there is none
	Counted     bool   // the device limits the number of its uses
}

// KeyInspector is a Device whose keys can have [KeyDetails].
type KeyInspector interface {
	InspectKey(ctx context.Context, slot Slot) (KeyDetails, error)
}

// InspectKey calls a device, if it is a [KeyInspector]. The keys of any other have no details.
func InspectKey(ctx context.Context, device Device, slot Slot) (KeyDetails, error) {
	if inspector, ok := device.(KeyInspector); ok {
		return inspector.InspectKey(ctx, slot)
	}
	return KeyDetails{}, nil
}
