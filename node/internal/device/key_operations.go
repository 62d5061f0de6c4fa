package device

import (
	"cmp"
	"context"
	"crypto"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Sync returns when all earlier changes to the device are in its permanent storage.
func (d *Device) Sync(ctx context.Context) error {
	_, err := withLogin(ctx, d, func(device hsm.Device) (struct{}, error) { return struct{}{}, device.Sync(ctx) })
	return err
}

// CheckKeyType returns an error if the device cannot make keys of this type or, if imports is set, hold
// them. The error says which types it can make, and which members' devices can make this one.
func (d *Device) CheckKeyType(keyType hsm.KeyType, imports bool) error {
	capabilities := d.token.Capabilities()
	if capabilities.Makes(keyType) || imports && capabilities.Supports(keyType) {
		return nil
	}
	if len(capabilities.Types) == 0 {
		return d.CannotGenerateError()
	}
	types := slices.SortedFunc(slices.Values(capabilities.Types), func(a, b hsm.KeyType) int { return cmp.Compare(a, b) })
	types = slices.DeleteFunc(types, func(t hsm.KeyType) bool { return !capabilities.Makes(t) })
	message := fmt.Sprintf("%s makes no keys of type %s, only %v", d.Serial(), keyType, types)
	able := slices.DeleteFunc(membersSupportingType(d.node.View(), keyType), func(name string) bool { return name == d.node.Name() })
	if len(able) > 0 {
		message += ": the devices of " + strings.Join(able, ", ") + " can, so make it there"
	}
	return fmt.Errorf("%w: %s", hsm.ErrUnsupported, message)
}

// CannotWrapMessage is [hsm.ErrWrapsNothing] with what to do about it.
func CannotWrapMessage() string {
	return hsm.ErrWrapsNothing.Error() + " (nodectl device list --local shows the URI); instead of any other token, take one that wraps keys"
}

// CannotGenerateError returns why the device makes no keys: it wraps none, or it is not enrolled, so it
// is not known which keys would come back from their blobs.
func (d *Device) CannotGenerateError() error {
	if !d.token.Capabilities().Wraps() {
		return &fsm.Error{Code: fsm.BadRequest, Message: fmt.Sprintf("device %s: %s", d.Serial(), CannotWrapMessage())}
	}
	return &fsm.Error{Code: fsm.BadRequest, Message: fmt.Sprintf("device %s makes and loads no keys before it is enrolled: "+
		"stop its node, nodectl device enroll, and name the file in the device's URI (enrolment=FILE)", d.Serial())}
}

// ErrNotReported: the cluster does not know this device yet.
var ErrNotReported = errors.New("node: the device is not reported to the cluster yet: try again")

// IsReported reports whether the state has this device, by its serial number, as the device of this node.
func (d *Device) IsReported() bool {
	member, ok := d.node.View().Member(d.node.ID())
	return ok && member.Device != nil && member.Device.Serial == d.Serial()
}

// TranslateFullError turns the error for a lack of slots into one that matches [hsm.ErrFull]. It returns other errors unchanged.
func TranslateFullError(d *Device, err error) error {
	if !errors.Is(err, errDeviceFull) {
		return err
	}
	return fmt.Errorf("device %s needs two free slots for a new key and its proof: %w", d.Serial(), hsm.ErrFull)
}

// ReleaseOrphan releases a slot whose object may or may not have become a key. A retry of the request
// uses the object, or the sweep finds out what became of it.
func (s *SlotTable) ReleaseOrphan(slot hsm.Slot, tag ObjectTag, object hsm.Object) {
	s.releaseWithContent(slot, SlotContent{state: slotOrphan, Tag: tag, Object: object})
}

// ClaimOrphan takes the slot of the object that an earlier try of this request left.
func (s *SlotTable) ClaimOrphan(request fsm.RequestID) (hsm.Slot, *SlotContent) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.orphanCounts[request] == 0 {
		return 0, nil
	}
	for slot, c := range s.otherSlots {
		if c.state == slotOrphan && c.Tag.request == request {
			s.setLocked(slot, SlotContent{state: slotClaimed, Tag: c.Tag})
			return slot, c
		}
	}
	return 0, nil
}

// Operation is one use of a key in a device, with everything that its verb needs.
type Operation struct {
	Verb                  fsm.Verbs
	Version               *fsm.Version // for which the key was acquired
	Input, AdditionalData []byte
	Hash                  crypto.Hash
	Scheme                hsm.Scheme
}

// PerformOperation does one operation with a pinned key.
func (d *Device) PerformOperation(ctx context.Context, r *loadedKey, use Operation) ([]byte, error) {
	switch use.Verb {
	case fsm.Sign:
		options := hsm.SignOptions{Scheme: use.Scheme, Hash: use.Hash}
		signature, err := withLogin(ctx, d, func(device hsm.Device) ([]byte, error) { return device.Sign(ctx, r.Slot, use.Input, options) })
		if err != nil || !d.hardware.Load() {
			return signature, err
		}
		if public, err := VersionPublicKey(use.Version); err != nil || !VerifySignature(public, use.Input, signature, options) {
			return nil, fmt.Errorf("node: device %s gave a signature that does not verify: %w", d.Serial(), ErrWrongKey)
		}
		return signature, nil
	case fsm.Decrypt:
		if len(use.Version.Material.Public) == 0 {
			return withLogin(ctx, d, func(device hsm.Device) ([]byte, error) {
				return device.Open(ctx, r.Slot, use.Input, use.AdditionalData)
			})
		}
		options := hsm.DecryptOptions{Scheme: use.Scheme, Hash: use.Hash, Label: use.AdditionalData}
		return withLogin(ctx, d, func(device hsm.Device) ([]byte, error) { return device.Decrypt(ctx, r.Slot, use.Input, options) })
	case fsm.Encrypt:
		return withLogin(ctx, d, func(device hsm.Device) ([]byte, error) {
			return device.Seal(ctx, r.Slot, use.Input, use.AdditionalData)
		})
	case fsm.MAC:
		return d.computeMAC(ctx, r.Slot, use.Hash, use.Input)
	case fsm.Derive:
		point, err := parsePeerPoint(use.Input)
		if err != nil {
			return nil, err
		}
		shared, err := withLogin(ctx, d, func(device hsm.Device) (*hsm.Secret, error) { return device.ECDH(ctx, r.Slot, point) })
		if err != nil {
			return nil, err
		}
		defer shared.Wipe()
		var out []byte
		shared.With(func(p []byte) { out = append(out, p...) })
		return out, nil
	}
	return nil, local.BadRequest("a device does not %s", use.Verb)
}

// InvalidateKey takes a key out of use because the device does not hold it any more.
func (s *SlotTable) InvalidateKey(r *loadedKey) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.loaded.get(r.ref) != r {
		return
	}
	s.device.reconciler.recordNotHeld(r.ref)
	if !s.invalidateKeyLocked(r) {
		s.setLocked(r.Slot, SlotContent{state: slotUnknown})
		s.device.RequestProbe()
	}
}

// CheckBlobKind returns an error if this node's device cannot read keys that were wrapped as this kind of
// blob. The error says which members' devices can.
func (d *Device) CheckBlobKind(keyType hsm.KeyType, kind string) error {
	kinds := d.token.Capabilities().BlobKinds
	if slices.Contains(kinds, kind) {
		return nil
	}
	message := fmt.Sprintf("device %s reads keys that were wrapped as %q, and this one was wrapped as %q", d.Serial(), kinds, kind)
	view := d.node.View()
	if able := EligibleMembers(view, keyType, kind); len(able) > 0 {
		message += ": the devices of " + strings.Join(MemberNames(view, able), ", ") + " can, so import it there"
	}
	return local.BadRequest("%s", message)
}

// parsePeerPoint returns the peer's public key for an ECDH as an uncompressed point, the form that
// devices take. peer is a SubjectPublicKeyInfo, or such a point already.
func parsePeerPoint(peer []byte) ([]byte, error) {
	if len(peer) > 0 && peer[0] == 4 {
		return peer, nil
	}
	public, err := x509.ParsePKIXPublicKey(peer)
	if err != nil {
		return nil, local.BadRequest("the peer's public key cannot be read: want a SubjectPublicKeyInfo")
	}
	switch public := public.(type) {
	case *ecdsa.PublicKey:
		point, err := public.Bytes()
		if err != nil {
			return nil, local.BadRequest("the peer's public key is not on its curve")
		}
		return point, nil
	case *ecdh.PublicKey:
		return nil, local.BadRequest("the peer's public key is not on the key's curve")
	}
	return nil, local.BadRequest("the peer's public key is not an elliptic curve's")
}

// VersionPublicKey returns the version's public key, nil for a symmetric key.
func VersionPublicKey(version *fsm.Version) (crypto.PublicKey, error) {
	return ParsePublicKey(version.Material.Public)
}
