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

// The replicated state holds a backup of every live (not destroyed) key version: its blob, which is the
// key wrapped under the DKEK. The functions in this file check that keys can be restored from those
// backups. Ceremonies use them before they erase a device, and after they have loaded a DKEK into one.
//
// To prove a key is to have the device use it, and to check the result against the replicated state
// ([Device.ProveKey]).

// isSafeToErase reports whether an object can be erased from the device without losing a key.
//
// A node tags the objects that it creates ([ObjectTag]), and the tag leads to the key version. For an
// object without a tag, the caller must search for a version with the same key, and pass it as match.
// match is nil if there is none.
func (d *Device) isSafeToErase(ctx context.Context, view *fsm.View, object hsm.Object, match *fsm.Version) bool {
	tag, tagged := parseTag(object.Tag)
	if !tagged {
		// The object may belong to another program. If the cluster has destroyed its own version of
		// the key, the object may be that program's only copy.
		return match != nil && match.State.Live() && hasBackup(view, match)
	}

	// A node created the object, and the tag names the request for which it did so.
	if isAborted(view, tag) && d.creations.hasCreated(tag.request, object.Slot) {
		return true // this process abandoned the creation, so the object never became a key
	}
	version, ok := view.VersionByRequest(tag.request)
	// After the cluster is restored from a backup, a retried request can create a second key. The object
	// and the version then name the same request but are different keys, so the version's blob is no
	// backup of the object. isOtherKey detects this, if necessary by testing the object in the device.
	if !ok || d.isOtherKey(ctx, view, object, tag, version) {
		return false
	}
	return !version.State.Live() || hasBackup(view, version)
}

// hasBackup reports whether a version has a blob under the cluster's current or former DKEK.
func hasBackup(view *fsm.View, version *fsm.Version) bool {
	current, ok := view.ProvenSharing()
	if !ok || len(version.Material.Blob) == 0 {
		return false
	}
	return version.Material.KCV == current.KCV || view.IsFormer(version.Material.KCV)
}

// HasDKEK queries the device, and reports whether it has a complete DKEK with the given check
// value. It returns false if the query fails.
func (d *Device) HasDKEK(ctx context.Context, kcv dkek.KCV) bool {
	info, err := d.token.Info(ctx)
	if err != nil || info.State != hsm.Ready {
		return false
	}
	status, err := d.DKEKStatus(ctx)
	if err != nil {
		return false
	}
	isComplete := status.Shares > 0 && status.Missing == 0
	return isComplete && dkek.KCV(status.KCV) == kcv
}

// CheckNotLocked returns an error if the device is ready, but a problem with its PIN keeps the node
// from reading its DKEK status. It ignores all other failures.
func (d *Device) CheckNotLocked(ctx context.Context) error {
	info, err := d.token.Info(ctx)
	if err != nil || info.State != hsm.Ready {
		return nil
	}
	// DKEKStatus logs in if the device requires it.
	if _, err := d.DKEKStatus(ctx); IsPINError(err) {
		return err
	}
	return nil
}

// ProveAnyKey checks that a newly provisioned device can restore the cluster's keys, by loading and
// proving one of them. It returns nil if the cluster has no key that the device could load.
//
// A key that the device rejects proves nothing, because a malicious member may have committed an
// invalid blob. ProveAnyKey then tries the next key. If all are rejected, it returns the last error.
func (d *Device) ProveAnyKey(ctx context.Context) error {
	if _, err := d.Probe(ctx); err != nil {
		return err
	}
	view := d.node.View()
	candidates := ShuffledLoadableVersions(view, d.token.Capabilities(), d.kcv())
	var lastRejection error
	for version := range LookupVersions(view, candidates) {
		err := d.LoadAndProve(ctx, view, version)
		if !IsKeyRejected(err) {
			return err // success, or a failure that is not specific to this key
		}
		lastRejection = err
	}
	return lastRejection
}

// LoadAndProve ensures that a version is loaded and proven in the node's own device. It may evict
// other keys to make room.
func (d *Device) LoadAndProve(ctx context.Context, view *fsm.View, version *fsm.Version) error {
	key, ok := view.KeyByID(version.Key)
	if !ok {
		return fmt.Errorf("node: internal error: version %d belongs to unknown key %v", version.N, version.Key)
	}
	loaded, err := d.slots.AcquireKey(ctx, key, version, true /* mayEvict */)
	if err != nil {
		return err
	}
	d.slots.ReleaseKey(loaded)
	return nil
}

// ShuffledLoadableVersions returns the live versions that a device with the given capabilities and
// DKEK check value can load.
//
// The order is random. The state orders versions by key ID, which the proposing member chooses, so a
// malicious member could otherwise arrange for its own keys to be tested first.
func ShuffledLoadableVersions(view *fsm.View, capabilities hsm.Capabilities, kcv dkek.KCV) (refs []fsm.VersionRef) {
	// Usually all versions are loadable. In that case the loop skips the check, which would have to look
	// up the key of each version.
	_, unloadable := CountLiveVersions(view, capabilities, kcv)
	for version := range view.AllVersions(fsm.VersionRef{} /* from the start */) {
		if !version.State.Live() {
			continue
		}
		if unloadable == 0 || (canHoldVersion(view, capabilities, version) && version.BlobUnder(kcv) != nil) {
			refs = append(refs, version.Ref())
		}
	}
	mathrand.Shuffle(len(refs), func(i, j int) { refs[i], refs[j] = refs[j], refs[i] })
	return refs
}

// canHoldVersion reports whether a device with the given capabilities supports the key type and the
// blob format of a version.
func canHoldVersion(view *fsm.View, capabilities hsm.Capabilities, version *fsm.Version) bool {
	key, ok := view.KeyByID(version.Key)
	return ok && capabilities.CanHold(key.Type, version.Material.BlobKind)
}

// UnsupportedKeyTypes returns the sorted names of the key types that a device with the given
// capabilities cannot hold, among the live versions wrapped under the DKEK with check value kcv. If
// the device supports a type but not its blob format, the name includes the format.
func UnsupportedKeyTypes(view *fsm.View, capabilities hsm.Capabilities, kcv dkek.KCV) (names []string) {
	// Census groups the versions into classes by state, key type, blob format, DKEK and other fields.
	// Under reports whether a class is live and has blobs under the given DKEK.
	for class := range view.Census() {
		switch {
		case !class.Under(kcv) || capabilities.CanHold(class.Type, class.BlobKind):
			// These versions are irrelevant or supported.
		case capabilities.Supports(class.Type):
			names = append(names, string(class.Type)+" wrapped as "+class.BlobKind)
		default:
			names = append(names, string(class.Type))
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// LookupVersions returns an iterator over the versions that refs identify. It skips those that do not
// exist in view.
func LookupVersions(view *fsm.View, refs []fsm.VersionRef) iter.Seq[*fsm.Version] {
	return lookupVersionSeq(view, slices.Values(refs))
}

// IsKeyRejected reports whether err is caused by a particular key, as opposed to a failure of the
// device: the blob does not unwrap to the expected key, or the device does not support the key.
func IsKeyRejected(err error) bool {
	return errors.Is(err, hsm.ErrWrongDKEK) || errors.Is(err, hsm.ErrBadBlob) ||
		errors.Is(err, hsm.ErrUnsupported) || errors.Is(err, ErrWrongKey)
}

// FilterHoldable selects the versions that the node's own device can check. A ceremony that tests keys in
// a scratch device first loads them into the node's own device, to find out which are genuine keys under
// the DKEK with check value kcv.
//
// FilterHoldable returns the versions that the device can hold, and true. Those that are already loaded
// and proven come first.
//
// If the device does not have that DKEK, or can hold none of the versions, FilterHoldable returns
// versions unchanged, and false.
func (d *Device) FilterHoldable(
	ctx context.Context, view *fsm.View, kcv dkek.KCV, versions []fsm.VersionRef,
) (_ []fsm.VersionRef, canCheck bool) {
	if !d.HasDKEK(ctx, kcv) {
		return versions, false
	}
	var proven, others []fsm.VersionRef
	capabilities := d.token.Capabilities()
	for _, ref := range versions {
		if d.slots.loaded.get(ref) != nil {
			proven = append(proven, ref)
		} else if version, ok := view.Version(ref.Key, ref.N); ok && canHoldVersion(view, capabilities, version) {
			others = append(others, ref)
		}
	}
	holdable := append(proven, others...)
	if len(holdable) > 0 {
		return holdable, true
	}
	return versions, false
}

// ProbeIsSoftware queries the device, and reports whether it is a software device. It returns false
// if the query fails.
func (d *Device) ProbeIsSoftware(ctx context.Context) bool {
	info, err := d.token.Info(ctx)
	return err == nil && devicekind.Named(info.Kind).Software
}
