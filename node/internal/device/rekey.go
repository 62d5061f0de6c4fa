package device

import (
	"cmp"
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

// While the DKEK is being replaced, a device has the one in force or the former one. Both serve. Each loads the
// versions that have a blob under its own DKEK, and only the first makes keys.

// ErrRekey: this device cannot make or load a key now, because the DKEK is being replaced.
var ErrRekey = errors.New("node: the DKEK is being replaced")

// kcv returns the check value of the device's DKEK, as last seen.
func (d *Device) kcv() dkek.KCV {
	if h := d.health.Load(); h != nil {
		return dkek.KCV(h.DKEK.KCV)
	}
	return dkek.KCV{}
}

// HasFormerDKEK reports whether the device has the former DKEK of a state, as last seen.
func (d *Device) HasFormerDKEK(view *fsm.View) bool { return view.IsFormer(d.kcv()) }

// blobFor returns a version as it is wrapped under the device's DKEK.
func (d *Device) blobFor(key *fsm.Key, version *fsm.Version) ([]byte, error) {
	if h := d.health.Load(); h != nil && errors.Is(h.Err, ErrDeviceBlank) { // its last check value may be outdated
		return nil, cmp.Or(d.RekeyProvisionErr(d.node.View()), h.Err)
	}
	if blob := version.BlobUnder(d.kcv()); blob != nil {
		return blob, nil
	}
	if now, ok := d.node.View().Version(version.Key, version.N); ok && now.BlobUnder(d.kcv()) != nil { // it was rewrapped meanwhile
		return now.BlobUnder(d.kcv()), nil
	}
	if err := d.CheckUsable(); err != nil {
		return nil, err
	}
	return nil, fmt.Errorf("%w, and %s@%d is not wrapped under the one in device %s", ErrRekey, key.Name, version.N, d.Serial())
}

// isEvictable reports whether a version may be evicted. After the restore of a backup from before the rewrap, a device with the new
// DKEK holds keys that have no blob under it. It may have their last usable copy.
func (d *Device) isEvictable(ref fsm.VersionRef) bool {
	view := d.node.View()
	if !view.RewrapDue() {
		return true
	}
	v, ok := view.Version(ref.Key, ref.N)
	return !ok || !v.State.Live() || v.BlobUnder(d.kcv()) != nil && (d.HasFormerDKEK(view) || v.Former == nil) // a new blob is not checked yet
}

// CanRekeyInPlace reports whether the device has the former DKEK, and takes the new one without being erased.
func (d *Device) CanRekeyInPlace(ctx context.Context) bool {
	_, changes := d.rawDevice.(hsm.DKEKChanger)
	former, ok := d.node.View().FormerSharing()
	return ok && changes && d.ProbeIsSoftware(ctx) && d.HasDKEK(ctx, former.KCV)
}

// ChangeDKEK gives a device another DKEK if [Device.CanRekeyInPlace]. Its keys stay in use.
func (d *Device) ChangeDKEK(ctx context.Context, next *hsm.Secret) error {
	if err := d.probeLock.Take(ctx); err != nil { // Look would take it for another device, and close the slots
		return err
	}
	defer d.probeLock.Give()
	defer d.reconciler.WakeUp()
	defer d.RequestProbe()
	// A load that meets the change waits for it, and then takes the other blob.
	d.dkekChangeMu.Lock()
	defer d.dkekChangeMu.Unlock()
	_, err := withLogin(ctx, d, func(hsm.Device) (struct{}, error) {
		return struct{}{}, d.rawDevice.(hsm.DKEKChanger).ChangeDKEK(ctx, next)
	})
	if last := d.health.Load(); err == nil && last != nil {
		h := *last
		h.DKEK.KCV = hsm.KCV(dkek.KCVOf(next))
		d.health.Store(&h)
	}
	return err
}

// unwrapVersion unwraps a version into a slot.
func (d *Device) unwrapVersion(ctx context.Context, slot hsm.Slot, key *fsm.Key, version *fsm.Version, attributes hsm.Attributes) (hsm.Object, error) {
	d.dkekChangeMu.RLock()
	defer d.dkekChangeMu.RUnlock()
	blob, err := d.blobFor(key, version)
	if err != nil {
		return hsm.Object{}, &hsm.Error{Op: "unwrap", Device: d.Serial(), Err: err} // nothing was changed
	}
	return withLogin(ctx, d, func(device hsm.Device) (hsm.Object, error) { return device.Unwrap(ctx, slot, blob, attributes) })
}

// CheckMayLoseDKEK returns an error if the device must keep the DKEK that it has. While a rewrap is due, what it holds may
// have no good blob under the DKEK that it would get.
func (d *Device) CheckMayLoseDKEK(ctx context.Context, info hsm.Info) error {
	if info.State != hsm.Ready {
		return nil
	}
	view, err := d.node.LatestView(ctx)
	if err != nil {
		return err
	}
	former, replaced := view.FormerSharing()
	if !replaced {
		return nil
	}
	status, err := d.DKEKStatus(ctx)
	if err != nil {
		return err
	}
	proven, _ := view.ProvenSharing()
	switch kcv := dkek.KCV(status.KCV); {
	case view.RewrapDue() && (kcv == former.KCV || kcv == proven.KCV):
		return &approval.AbortError{Detail: fmt.Sprintf("device %s keeps its DKEK until the keys are rewrapped: nodectl dkek rekey", info.Serial)}
	case kcv == former.KCV && !d.CanRekeyInPlace(ctx):
		// A provision needs the host's log, and that may need a key. So this holds for a wipe too.
		facts := survey.Reported(d.node, view)
		if outage := facts.Outage(d.node.ID()); facts.Hosted && outage != "" {
			return &approval.AbortError{Detail: outage + ": " + facts.OutageRemedy()}
		}
	}
	return nil
}

// CheckCanReprovision returns what would keep the device from getting a new DKEK. It changes nothing.
func (d *Device) CheckCanReprovision(ctx context.Context) error {
	info, err := d.token.Info(ctx)
	if _, changes := d.rawDevice.(hsm.DKEKChanger); err != nil || info.State != hsm.Ready || changes && devicekind.Named(info.Kind).Software {
		return nil // a device that is gone or blank is replaced as at any other time
	}
	if err := d.CheckInitPINs(ctx); err != nil {
		return err
	}
	return d.CheckSafeToErase(ctx)
}
