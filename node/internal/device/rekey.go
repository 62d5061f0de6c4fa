package device

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// A rekey replaces the cluster's DKEK. While it is in progress, each usable device has either the
// current or the former DKEK, and both kinds of device serve key operations. A device can load the key
// versions that have a blob (a wrapped key) under its own DKEK. Only devices with the current DKEK
// generate keys.
//
// The rekey includes a rewrap, which gives every live (not destroyed) version a blob under the current
// DKEK and then checks that blob. The version retains its previous blob for a while, as
// [fsm.Version.Former]. [fsm.View.RewrapDue] reports whether a rewrap is outstanding.
//
// The node learns which DKEK its device has from a probe, a periodic query of the device whose result is
// cached in Device.health.

// ErrRekey is returned if the device cannot create or load a key because a rekey is in progress.
var ErrRekey = errors.New("node: the DKEK is being replaced")

// kcv returns the cached check value of the device's DKEK. It is zero before the first probe, and if
// the last probe could not read a check value.
func (d *Device) kcv() dkek.KCV {
	if health := d.health.Load(); health != nil {
		return dkek.KCV(health.DKEK.KCV)
	}
	return dkek.KCV{}
}

// HasFormerDKEK reports whether the device, when last probed, had the DKEK that view shows as former.
func (d *Device) HasFormerDKEK(view *fsm.View) bool { return view.IsFormer(d.kcv()) }

// blobFor returns the blob of a version that is wrapped under the device's DKEK.
func (d *Device) blobFor(key *fsm.Key, version *fsm.Version) ([]byte, error) {
	// Rule out a blank device first, because d.kcv may still return the check value from before the
	// erasure. RekeyProvisionErr is the more precise error if a rekey is provisioning the device.
	if health := d.health.Load(); health != nil && errors.Is(health.Err, ErrDeviceBlank) {
		if err := d.RekeyProvisionErr(d.node.View()); err != nil {
			return nil, err
		}
		return nil, health.Err
	}
	if blob := version.BlobUnder(d.kcv()); blob != nil {
		return blob, nil
	}
	// The version may have been rewrapped since the caller looked it up.
	if latest, ok := d.node.View().Version(version.Key, version.N); ok && latest.BlobUnder(d.kcv()) != nil {
		return latest.BlobUnder(d.kcv()), nil
	}

	if err := d.CheckUsable(); err != nil {
		return nil, err
	}
	return nil, fmt.Errorf("%w, and key %s@%d is not wrapped under the DKEK that device %s holds",
		ErrRekey, key.Name, version.N, d.Serial())
}

// isEvictable reports whether a version can be evicted from the device without the risk of losing it.
//
// There is a risk only while a rewrap is due. For example, after the restore of a backup that
// predates the rewrap, a device with the current DKEK holds keys that have no blob under that DKEK.
// The device may then have their last usable copy.
func (d *Device) isEvictable(ref fsm.VersionRef) bool {
	view := d.node.View()
	if !view.RewrapDue() {
		return true
	}
	version, ok := view.Version(ref.Key, ref.N)
	if !ok || !version.State.Live() {
		return true
	}
	if version.BlobUnder(d.kcv()) == nil {
		return false
	}
	if d.HasFormerDKEK(view) {
		return true // the blob under the former DKEK predates the rewrap, and can be relied on
	}
	// A blob that the outstanding rewrap produced may not have been checked yet.
	wasRewrapped := version.Former != nil
	return !wasRewrapped
}

// CanRekeyInPlace reports whether the device has the former DKEK and can switch to the current one
// without being erased. Only a software device can.
func (d *Device) CanRekeyInPlace(ctx context.Context) bool {
	_, canChange := d.rawDevice.(hsm.DKEKChanger)
	former, rekeying := d.node.View().FormerSharing()
	if !rekeying || !canChange {
		return false
	}
	return d.ProbeIsSoftware(ctx) && d.HasDKEK(ctx, former.KCV)
}

// ChangeDKEK replaces the device's DKEK with next. The keys in the device remain usable throughout.
// The caller must have checked [Device.CanRekeyInPlace].
func (d *Device) ChangeDKEK(ctx context.Context, next *hsm.Secret) error {
	// If a probe reads a check value other than the one in d.health, it assumes a different device and
	// invalidates the cached record of the device's keys. So block probes until d.health is updated.
	if err := d.probeLock.Acquire(ctx); err != nil {
		return err
	}
	defer d.probeLock.Release()
	defer d.reconciler.WakeUp()
	defer d.RequestProbe()

	// Concurrent calls to unwrapVersion wait for the change, and then select the blob for the new
	// DKEK.
	d.dkekChangeMu.Lock()
	defer d.dkekChangeMu.Unlock()

	_, err := withLogin(ctx, d, func(hsm.Device) (struct{}, error) {
		return struct{}{}, d.rawDevice.(hsm.DKEKChanger).ChangeDKEK(ctx, next)
	})
	if err != nil {
		return err
	}
	if health := d.health.Load(); health != nil {
		updated := *health
		updated.DKEK.KCV = hsm.KCV(dkek.KCVOf(next))
		d.health.Store(&updated)
	}
	return nil
}

// unwrapVersion unwraps a version into a slot, using the blob that matches the device's DKEK.
func (d *Device) unwrapVersion(
	ctx context.Context, slot hsm.Slot, key *fsm.Key, version *fsm.Version, attributes hsm.Attributes,
) (hsm.Object, error) {
	d.dkekChangeMu.RLock()
	defer d.dkekChangeMu.RUnlock()
	blob, err := d.blobFor(key, version)
	if err != nil {
		// An hsm.Error guarantees to the caller that the slot was not modified.
		return hsm.Object{}, &hsm.Error{Op: "unwrap", Device: d.Serial(), Err: err}
	}
	return withLogin(ctx, d, func(device hsm.Device) (hsm.Object, error) {
		return device.Unwrap(ctx, slot, blob, attributes)
	})
}

// CheckDKEKErasable returns an [approval.AbortError] if a rekey in progress requires the device, which
// info describes, to retain its DKEK. Any other error means that the check could not be completed.
func (d *Device) CheckDKEKErasable(ctx context.Context, info hsm.Info) error {
	if info.State != hsm.Ready {
		return nil // the device has no complete DKEK
	}
	view, err := d.node.LatestView(ctx)
	if err != nil {
		return err
	}
	former, rekeying := view.FormerSharing()
	if !rekeying {
		return nil
	}
	status, err := d.DKEKStatus(ctx)
	if err != nil {
		return err
	}

	current, _ := view.ProvenSharing() // the sharing of the current DKEK
	switch kcv := dkek.KCV(status.KCV); {
	case view.RewrapDue() && (kcv == former.KCV || kcv == current.KCV):
		// Until the rewrap has succeeded, a key may have no working blob under the current DKEK. The
		// device could not load such a key again after it has been erased and provisioned.
		return &approval.AbortError{Detail: fmt.Sprintf(
			"device %s keeps its DKEK until the keys are rewrapped: nodectl dkek rekey", info.Serial)}
	case kcv == former.KCV && !d.CanRekeyInPlace(ctx):
		// This device must be erased to change its DKEK. The check also applies if it is only to be wiped.
		return d.checkNoHostedOutage(view)
	}
	return nil
}

// checkNoHostedOutage returns an [approval.AbortError] if erasing the device could deadlock a hosted
// cluster, which is one that uses a host program's replicated log instead of its own.
//
// Erasure causes an outage of the keys that no other device serves, until the device is provisioned again.
// Provisioning needs the log, but the host program may need one of those keys to run the log.
func (d *Device) checkNoHostedOutage(view *fsm.View) error {
	facts := survey.ReportedFacts(d.node, view)
	outage := facts.DescribeOutage(d.node.ID()) // empty if there would be no outage
	if facts.Hosted && outage != "" {
		return &approval.AbortError{Detail: outage + ": " + facts.OutageRemedy()}
	}
	return nil
}

// CheckCanReprovision checks, for a rekey, that the device could be given the new DKEK. Most devices
// must be erased for that. The PINs for initialising the device must then be available, and the erasure
// must lose nothing. CheckCanReprovision does not erase the device. If both conditions fail, it joins the errors.
func (d *Device) CheckCanReprovision(ctx context.Context) error {
	info, err := d.token.Info(ctx)
	if err != nil || info.State != hsm.Ready {
		// A device that is missing or not ready is replaced in the usual way, and is no obstacle to a rekey.
		return nil
	}
	if _, canChange := d.rawDevice.(hsm.DKEKChanger); canChange && devicekind.Named(info.Kind).Software {
		return nil // the device changes its DKEK without being erased
	}
	pinErr := d.CheckInitPINs(ctx)
	eraseErr := d.CheckSafeToErase(ctx)
	_, erasureRefused := errors.AsType[*approval.AbortError](eraseErr)
	if pinErr != nil && !erasureRefused {
		// eraseErr is nil, or is a failure of the check itself, which probably has the same cause as pinErr.
		return pinErr
	}
	return errors.Join(pinErr, eraseErr)
}
