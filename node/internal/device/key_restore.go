package device

import (
	"context"
	"errors"
	"fmt"
	"iter"
	mathrand "math/rand/v2"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
)

// isSafeToErase reports whether a device's object can be wiped without losing a key. original is the
// version whose key an object without a tag is, or nil. If that one was destroyed, the object may be
// its owner's only copy.
func isSafeToErase(view *fsm.View, object hsm.Object, original *fsm.Version) bool {
	tag, ours := parseTag(object.Tag)
	if !ours {
		return original != nil && original.State.Live() && hasBackup(view, original)
	}
	if _, aborted := view.Aborted(tag.request); aborted {
		return true
	}
	version, ok := view.VersionByRequest(tag.request)
	if !ok {
		return false
	}
	return !version.State.Live() || hasBackup(view, version)
}

// hasBackup reports whether a version can be loaded from the log.
func hasBackup(view *fsm.View, version *fsm.Version) bool {
	proven, ok := view.ProvenSharing()
	return ok && len(version.Material.Blob) > 0 && (version.Material.KCV == proven.KCV || view.IsFormer(version.Material.KCV))
}

// HasDKEK reports whether this node's device has the whole DKEK with this check value. It is
// false if the device does not answer.
func (d *Device) HasDKEK(ctx context.Context, kcv dkek.KCV) bool {
	info, err := d.token.Info(ctx)
	if err != nil || info.State != hsm.Ready {
		return false
	}
	status, err := d.DKEKStatus(ctx)
	return err == nil && status.Shares > 0 && status.Missing == 0 && dkek.KCV(status.KCV) == kcv
}

// CheckNotLocked returns why the node cannot log in to its device, or nil. It is nil for a device that is
// not ready.
func (d *Device) CheckNotLocked(ctx context.Context) error {
	info, err := d.token.Info(ctx)
	if err != nil || info.State != hsm.Ready {
		return nil
	}
	if _, err := d.DKEKStatus(ctx); err != nil && IsPINError(err) {
		return err
	}
	return nil
}

// ProveAnyKey loads one key into this node's device and uses it, as will happen to every key after the
// ceremony. If a key does not come back, a member may have made it up, so another one is tried.
// Without keys there is nothing to try.
func (d *Device) ProveAnyKey(ctx context.Context) error {
	if _, err := d.Probe(ctx); err != nil {
		return err
	}
	view, capabilities := d.node.View(), d.token.Capabilities()
	var err error
	for version := range LookupVersions(view, ShuffledLoadableVersions(view, capabilities, d.kcv())) {
		if err = d.LoadAndProve(ctx, view, version); !IsKeyRejected(err) {
			return err
		}
	}
	return err
}

// LoadAndProve proves a key in this node's own device. It loads the key first if it is not
// there.
func (d *Device) LoadAndProve(ctx context.Context, view *fsm.View, version *fsm.Version) error {
	key, ok := view.KeyByID(version.Key)
	if !ok {
		return fmt.Errorf("node: version %d of key %v has no key", version.N, version.Key)
	}
	held, err := d.slots.AcquireKey(ctx, key, version, true)
	if err == nil {
		d.slots.ReleaseKey(held)
	}
	return err
}

// ShuffledLoadableVersions returns the live versions that a device with this DKEK can load. The order is random: a member that proposes a
// key chooses its ID, and so its place in the order of the state.
func ShuffledLoadableVersions(view *fsm.View, c hsm.Capabilities, kcv dkek.KCV) (refs []fsm.VersionRef) {
	_, unable := CountLiveVersions(view, c, kcv)
	for version := range view.AllVersions(fsm.VersionRef{}) {
		if version.State.Live() && (unable == 0 || canHoldVersion(view, c, version) && version.BlobUnder(kcv) != nil) {
			refs = append(refs, version.Ref())
		}
	}
	mathrand.Shuffle(len(refs), func(i, j int) { refs[i], refs[j] = refs[j], refs[i] })
	return refs
}

func canHoldVersion(view *fsm.View, c hsm.Capabilities, version *fsm.Version) bool {
	key, ok := view.KeyByID(version.Key)
	return ok && c.CanHold(key.Type, version.Material.BlobKind)
}

// UnsupportedKeyTypes names the types and wrappings of the live versions under a DKEK that a device cannot hold.
func UnsupportedKeyTypes(view *fsm.View, c hsm.Capabilities, kcv dkek.KCV) (names []string) {
	for class := range view.Census() {
		switch {
		case !class.Under(kcv) || c.CanHold(class.Type, class.BlobKind):
		case c.Supports(class.Type):
			names = append(names, string(class.Type)+" wrapped as "+class.BlobKind)
		default:
			names = append(names, string(class.Type))
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// LookupVersions yields those of these versions that a state has.
func LookupVersions(view *fsm.View, refs []fsm.VersionRef) iter.Seq[*fsm.Version] {
	return lookupVersionSeq(view, slices.Values(refs))
}

// IsKeyRejected reports whether an error is about the key, and not a failure of the device: the blob
// does not give the key that it should, or the device does not support it.
func IsKeyRejected(err error) bool {
	return errors.Is(err, hsm.ErrWrongDKEK) || errors.Is(err, hsm.ErrBadBlob) || errors.Is(err, hsm.ErrUnsupported) || errors.Is(err, ErrWrongKey)
}

// FilterHoldable narrows versions down to those that this node's own device can hold, with those that
// it has proven first. It does this only if the device has the DKEK, and so can tell which keys
// are good. Otherwise, or if none is left, it returns versions and false.
func (d *Device) FilterHoldable(ctx context.Context, view *fsm.View, kcv dkek.KCV, versions []fsm.VersionRef) ([]fsm.VersionRef, bool) {
	if !d.HasDKEK(ctx, kcv) {
		return versions, false
	}
	var good, others []fsm.VersionRef
	capabilities := d.token.Capabilities()
	for _, ref := range versions {
		if d.slots.loaded.get(ref) != nil {
			good = append(good, ref)
		} else if version, ok := view.Version(ref.Key, ref.N); ok && canHoldVersion(view, capabilities, version) {
			others = append(others, ref)
		}
	}
	if known := append(good, others...); len(known) > 0 {
		return known, true
	}
	return versions, false
}

// ProbeIsSoftware reports whether this node's own device is software. It is false if the device does
// not answer.
func (d *Device) ProbeIsSoftware(ctx context.Context) bool {
	info, err := d.token.Info(ctx)
	return err == nil && devicekind.Named(info.Kind).Software
}
