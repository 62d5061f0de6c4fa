package device

import (
	"cmp"
	"context"
	"crypto"
	"crypto/ecdh"
	"crypto/ecdsa"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// This file performs key operations, such as signing, in the device ([Device.PerformOperation]). It also
// contains the checks and the slot handling that package keys needs to create a key.
//
// A blob is a wrapped key. To claim a slot is to acquire exclusive ownership of it in the [SlotTable].

// Sync waits until all earlier changes to the device are durable.
func (d *Device) Sync(ctx context.Context) error {
	_, err := withLogin(ctx, d, func(device hsm.Device) (struct{}, error) { return struct{}{}, device.Sync(ctx) })
	return err
}

// CheckKeyType returns an error if the device cannot generate keys of the given type. For an import,
// blobKind is the format of the wrapped key, and it is enough that the device can hold the type. For a
// new key, blobKind is empty. The error lists the types that the device can generate, and the other
// members whose devices support both keyType and blobKind.
func (d *Device) CheckKeyType(keyType hsm.KeyType, blobKind string) error {
	isImport := blobKind != ""
	capabilities := d.token.Capabilities()
	// Makes reports whether the device can generate the type, and Supports whether it can hold it.
	if capabilities.Makes(keyType) || (isImport && capabilities.Supports(keyType)) {
		return nil
	}
	if len(capabilities.Types) == 0 {
		return d.CannotGenerateError()
	}
	return d.unsupportedTypeError(capabilities, keyType, blobKind)
}

// unsupportedTypeError builds the error of CheckKeyType for a device that supports only other key types.
func (d *Device) unsupportedTypeError(capabilities hsm.Capabilities, keyType hsm.KeyType, blobKind string) error {
	types := slices.SortedFunc(slices.Values(capabilities.Types), func(a, b hsm.KeyType) int {
		return cmp.Compare(a, b)
	})
	types = slices.DeleteFunc(types, func(t hsm.KeyType) bool { return !capabilities.Makes(t) })
	message := fmt.Sprintf("device %s cannot generate keys of type %s, only %v", d.Serial(), keyType, types)

	// A generic curve is one that the standard library does not implement. Software devices refuse such curves.
	isGenericCurve := keytype.ByName(keyType).Generic
	view := d.node.View()
	capableMembers := membersSupportingType(view, keyType)
	verb, genericCurveHint := "create", hints.CurveDevice
	if isImport := blobKind != ""; isImport {
		capableMembers = MemberNames(view, EligibleMembers(view, keyType, blobKind))
		verb, genericCurveHint = "import", hints.WrappedCurveDevice
	}
	capableMembers = slices.DeleteFunc(capableMembers, func(name string) bool { return name == d.node.Name() })
	if isGenericCurve && !d.IsHardware() {
		message = fmt.Sprintf("the software device %s cannot hold keys of type %s, "+
			"because Go has no constant-time arithmetic for that curve", d.Serial(), keyType)
	}

	// Suggest another member or, failing that, another kind of device.
	if len(capableMembers) > 0 {
		message += ": " + verb + " the key on a node whose device supports it: " + strings.Join(capableMembers, ", ")
	} else if isGenericCurve {
		message += ": " + genericCurveHint
	}
	return fmt.Errorf("%w: %s", hsm.ErrUnsupported, message)
}

// CannotWrapMessage returns the message of [hsm.ErrWrapsNothing], followed by advice for the
// operator.
func CannotWrapMessage() string {
	return hsm.ErrWrapsNothing.Error() + "; it must be replaced with one that can wrap keys"
}

// CannotGenerateError returns the error for a device that cannot generate any keys. If the device cannot
// wrap keys, the error reports that. Otherwise it assumes that the device has not been enrolled, which a
// SmartCard-HSM requires. Enrolment is the test that determines which types of key a device can restore
// from their blobs.
func (d *Device) CannotGenerateError() error {
	if !d.token.Capabilities().Wraps() {
		return &fsm.Error{Code: fsm.BadRequest, Message: fmt.Sprintf("device %s: %s", d.Serial(), CannotWrapMessage())}
	}
	return cause.NotEnrolled.Wrap(
		local.BadRequest("device %s cannot generate or load keys until it is enrolled", d.Serial()))
}

// ErrNotReported indicates that the replicated state does not list the node's device yet. See
// [Device.ReportIfChanged].
var ErrNotReported = errors.New("node: this node has not reported its device to the cluster yet: try again")

// IsReported reports whether the replicated state lists the device's serial number for this node.
func (d *Device) IsReported() bool {
	self, ok := d.node.View().Member(d.node.ID())
	return ok && self.Device != nil && self.Device.Serial == d.Serial()
}

// TranslateFullError converts the error that [SlotTable.Allocate] returns for a full device into an
// error about key creation that matches [hsm.ErrFull]. It returns other errors unchanged.
//
// A creation needs two slots: one for the key, and one in which its blob is unwrapped as a test (its proof).
func TranslateFullError(d *Device, err error) error {
	if !errors.Is(err, errDeviceFull) {
		return err
	}
	return fmt.Errorf("device %s needs two free slots to create a key and test restoring it: %w",
		d.Serial(), hsm.ErrFull)
}

// ReleaseOrphan ends the caller's claim on a slot that holds a new key which may or may not have been
// committed. Such an object is called an orphan. tag names the request that created it. A retry of the
// request can reuse the orphan with ClaimOrphan. Otherwise the [Reconciler] finds out in the background
// whether the key was committed, and keeps or deletes the object.
func (s *SlotTable) ReleaseOrphan(slot hsm.Slot, tag ObjectTag, object hsm.Object) {
	s.releaseWithContent(slot, SlotContent{state: slotOrphan, Tag: tag, Object: object})
}

// ClaimOrphan claims the slot of an orphan that this process left behind in an attempt at request, and
// returns the slot and its content. It returns 0 and nil if there is no such orphan.
func (s *SlotTable) ClaimOrphan(request fsm.RequestID) (hsm.Slot, *SlotContent) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.orphanCounts[request] == 0 {
		return 0, nil
	}
	for slot, content := range s.otherSlots { // the slots that do not hold a known key
		isOrphan := content.state == slotOrphan && content.Tag.request == request
		if isOrphan && s.device.creations.hasCreated(request, slot) {
			s.setLocked(slot, SlotContent{state: slotClaimed, Tag: content.Tag})
			return slot, content
		}
	}
	return 0, nil
}

// An Operation holds the parameters of one key operation.
type Operation struct {
	Verb    fsm.Verbs    // exactly one of Sign, Decrypt, Encrypt, MAC and Derive
	Version *fsm.Version // the version for which the key was acquired

	// Input is the digest, message, plaintext or ciphertext or, for Derive, the peer's public key.
	// AdditionalData is the additional authenticated data of AES-GCM, or the label of RSA-OAEP.
	Input, AdditionalData []byte

	Hash   crypto.Hash // for MAC, zero selects AES-CMAC instead of HMAC
	Scheme hsm.Scheme  // for Sign, and for Decrypt with an RSA key
}

// PerformOperation performs op with a key that the caller has obtained from [SlotTable.AcquireKey].
//
// A signature from a hardware device is verified before it is returned, because the device may be
// faulty or another program may have replaced the key. If it is invalid, the error wraps
// [ErrWrongKey].
func (d *Device) PerformOperation(ctx context.Context, key *loadedKey, op Operation) ([]byte, error) {
	switch op.Verb {
	case fsm.Sign:
		options := hsm.SignOptions{Scheme: op.Scheme, Hash: op.Hash}
		signature, err := withLogin(ctx, d, func(device hsm.Device) ([]byte, error) {
			return device.Sign(ctx, key.Slot, op.Input, options)
		})
		if err != nil || !d.hardware.Load() {
			return signature, err
		}
		public, err := VersionPublicKey(op.Version)
		if err != nil || !VerifySignature(public, op.Input, signature, options) {
			return nil, fmt.Errorf("node: device %s returned an invalid signature: %w", d.Serial(), ErrWrongKey)
		}
		return signature, nil

	case fsm.Decrypt:
		if len(op.Version.Material.Public) == 0 { // a symmetric key, which uses AES-GCM
			return withLogin(ctx, d, func(device hsm.Device) ([]byte, error) {
				return device.Open(ctx, key.Slot, op.Input, op.AdditionalData)
			})
		}
		options := hsm.DecryptOptions{Scheme: op.Scheme, Hash: op.Hash, Label: op.AdditionalData}
		return withLogin(ctx, d, func(device hsm.Device) ([]byte, error) {
			return device.Decrypt(ctx, key.Slot, op.Input, options)
		})

	case fsm.Encrypt: // AES-GCM
		return withLogin(ctx, d, func(device hsm.Device) ([]byte, error) {
			return device.Seal(ctx, key.Slot, op.Input, op.AdditionalData)
		})

	case fsm.MAC:
		return d.computeMAC(ctx, key.Slot, op.Hash, op.Input)

	case fsm.Derive:
		point, err := parsePeerPoint(op.Input)
		if err != nil {
			return nil, err
		}
		shared, err := withLogin(ctx, d, func(device hsm.Device) (*hsm.Secret, error) {
			return device.ECDH(ctx, key.Slot, point)
		})
		if err != nil {
			return nil, err
		}
		defer shared.Wipe()
		var out []byte
		shared.With(func(p []byte) { out = append(out, p...) })
		return out, nil
	}
	return nil, local.BadRequest("internal error: %s is not an operation that a device can perform", op.Verb)
}

// InvalidateKey takes key out of use after an operation has found its slot empty or holding a
// different key. The next AcquireKey loads the key again, and a later scan of the device determines
// what the old slot holds.
func (s *SlotTable) InvalidateKey(key *loadedKey) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.loaded.get(key.ref) != key {
		return // already taken out of use
	}
	s.device.reconciler.recordNotHeld(key.ref) // the cluster must stop counting this copy
	// If other operations are still using the key, the last of them marks the slot as unknown.
	inUse := s.invalidateKeyLocked(key)
	if !inUse {
		s.setLocked(key.Slot, SlotContent{state: slotUnknown})
		s.device.RequestProbe() // the probe is followed by the scan
	}
}

// CheckBlobKind returns an error if the device cannot unwrap blobs in the format blobKind. The error
// names the members whose devices can unwrap such a blob with a key of the given type.
func (d *Device) CheckBlobKind(keyType hsm.KeyType, blobKind string) error {
	supported := d.token.Capabilities().BlobKinds
	if slices.Contains(supported, blobKind) {
		return nil
	}
	message := fmt.Sprintf("device %s can only unwrap keys in the formats %q, but this key was wrapped as %q",
		d.Serial(), supported, blobKind)
	view := d.node.View()
	if eligible := EligibleMembers(view, keyType, blobKind); len(eligible) > 0 {
		message += ": import the key on a node whose device supports it: " +
			strings.Join(MemberNames(view, eligible), ", ")
	}
	return local.BadRequest("%s", message)
}

// parsePeerPoint converts the peer's public key for ECDH to an uncompressed point, which is the form
// that devices accept. peer is either a DER-encoded SubjectPublicKeyInfo or already such a point.
func parsePeerPoint(peer []byte) ([]byte, error) {
	const uncompressedPointPrefix = 0x04 // SEC 1, section 2.3.3
	if len(peer) > 0 && peer[0] == uncompressedPointPrefix {
		return peer, nil
	}
	public, err := keytype.ParsePublic(peer)
	if err != nil {
		return nil, local.BadRequest("cannot parse the peer's public key: expected a SubjectPublicKeyInfo in DER form")
	}
	switch public := public.(type) {
	case *ecdsa.PublicKey:
		point, err := keytype.MarshalPoint(public)
		if err != nil {
			return nil, local.BadRequest("the peer's public key is not on its curve, so it is invalid or damaged")
		}
		return point, nil
	case *ecdh.PublicKey: // crypto/x509 returns this type for X25519
		return nil, local.BadRequest("the peer's public key is not on the key's curve: X25519 is not supported")
	}
	return nil, local.BadRequest("the peer's public key must be an elliptic curve key")
}

// VersionPublicKey returns the version's public key, or nil for a symmetric key.
func VersionPublicKey(version *fsm.Version) (crypto.PublicKey, error) {
	return ParsePublicKey(version.Material.Public)
}
