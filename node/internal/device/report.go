package device

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// A probe queries the state of the device, and its result is a [Health]. This file presents that result
// to two audiences. The cluster receives it as an [fsm.Device], which is stored in the node's row of the
// replicated member table. An operator receives it as a [Status].
//
// Both include a weakness: a text, possibly empty, on why the device protects keys less well than it could.

// These are the device states that are reported in addition to the values of [hsm.State].
const (
	StateGone        = "gone"            // the device does not respond, or its DKEK status is unreadable
	StateLocked      = "locked"          // the device is ready, but the node cannot log in
	StateForeignDKEK = api.DeviceForeign // the device holds a DKEK that is not this cluster's
	StateFormerDKEK  = api.DeviceFormer  // the device holds the DKEK that a rekey is replacing
)

// deviceReportTimeout limits the read and the proposal in [Device.ReportIfChanged].
const deviceReportTimeout = 10 * time.Second

// state returns the state to report: one of the State constants above, or else the device's
// [hsm.State].
func (h *Health) state(view *fsm.View) string {
	if h.Info.State == "" {
		return StateGone // the device has not responded since the node started
	}
	ready := h.Info.State == hsm.Ready
	if ready && h.failedToLogIn() {
		return StateLocked
	}
	// A DKEK status that was read shows either missing shares or a check value. If it shows neither, and
	// the probe failed, then the status could not be read.
	dkekUnreadable := h.Err != nil && h.DKEK.Missing == 0 && h.DKEK.KCV == (hsm.KCV{})
	if errors.Is(h.Err, hsm.ErrGone) || (ready && dkekUnreadable) {
		return StateGone
	}

	kcv := dkek.KCV(h.DKEK.KCV)
	if ready && view.IsFormer(kcv) {
		return StateFormerDKEK
	}
	current, clusterHasDKEK := view.ProvenSharing()
	if ready && clusterHasDKEK && kcv != current.KCV {
		return StateForeignDKEK
	}
	return string(h.Info.State)
}

// failedToLogIn reports whether a problem with the PIN prevented the probe from reading the DKEK status.
func (h *Health) failedToLogIn() bool {
	// h.DKEK is zero if it was not read.
	return IsPINError(h.Err) && !h.Info.LoggedIn && h.DKEK.Shares == 0
}

// deviceRow returns the description of the device for the replicated state. previous is the
// description that the state has now, or nil.
//
// If the device that previous describes is gone or locked, values such as its check value are copied
// from previous. Otherwise a device that is merely unplugged would look like a different device.
func (h *Health) deviceRow(d *Device, view *fsm.View, previous *fsm.Device) *fsm.Device {
	switch {
	case h.Info.State == "" && previous != nil:
		// The device has not responded since the node started.
		row := *previous
		row.State = StateGone
		row.Weakness = cmp.Or(previous.Weakness, text.Truncate(h.Weakness, fsm.MaxShortTextLen))
		return &row
	case h.Info.Serial == "":
		return previous // there is nothing to identify the device by
	}

	capabilities := d.token.Capabilities()
	// Omit key types that are newer than the cluster's command version, because the cluster would
	// reject the report.
	types := slices.DeleteFunc(slices.Clone(capabilities.Types), func(t hsm.KeyType) bool {
		return !fsm.SupportsKeyType(view, t)
	})
	row := &fsm.Device{
		Kind:      h.Info.Kind,
		Serial:    h.Info.Serial,
		Label:     text.SanitiseLabel(h.Info.Label),
		State:     h.state(view),
		KCV:       dkek.KCV(h.DKEK.KCV),
		BlobKinds: capabilities.BlobKinds,
		Types:     types,
		Slots:     uint32(max(h.Info.Slots, 0)),
		Combines:  capabilities.Combines,
		Weakness:  text.Truncate(h.Weakness, fsm.MaxShortTextLen),
	}
	// A weakness that was reported earlier takes precedence, as long as the device cannot be examined.
	inaccessible := row.State == StateGone || row.State == StateLocked
	if inaccessible && previous != nil && previous.Serial == row.Serial {
		row.KCV = previous.KCV
		row.Weakness = cmp.Or(previous.Weakness, row.Weakness)
	}
	// OnlyCopies names the objects that exist nowhere but in this device.
	row.OnlyCopies = d.onlyCopiesFor(view, row, previous)
	return row
}

// deviceRowsEqual reports whether two descriptions of a device are equal. Either may be nil.
func deviceRowsEqual(a, b *fsm.Device) bool {
	if a == nil || b == nil {
		return a == b
	}
	return slices.Equal(a.Types, b.Types) &&
		slices.Equal(a.BlobKinds, b.BlobKinds) &&
		a.Kind == b.Kind &&
		a.Serial == b.Serial &&
		a.Label == b.Label &&
		a.State == b.State &&
		a.KCV == b.KCV &&
		a.Slots == b.Slots &&
		a.Combines == b.Combines &&
		a.Weakness == b.Weakness &&
		a.OnlyCopies == b.OnlyCopies
}

// ReportIfChanged proposes the result of the last probe to the cluster, unless the node's row in the
// replicated state is already up to date. The cluster rejects keys that were created in a device
// that has not been reported.
func (d *Device) ReportIfChanged(ctx context.Context) error {
	if err := d.reportLock.Acquire(ctx); err != nil {
		return err
	}
	defer d.reportLock.Release()
	h := d.health.Load()
	if h == nil || d.pendingReport(h, d.node.View()) == nil {
		return nil
	}

	// Build the report again from the latest state. It can contain values from the previous report,
	// and the local state may have stale ones, for example while the log is being replayed.
	ctx, cancel := context.WithTimeout(ctx, deviceReportTimeout)
	defer cancel()
	view, err := d.node.LatestView(ctx)
	if err != nil {
		return err
	}
	report := d.pendingReport(h, view)
	if report == nil {
		return nil
	}
	_, err = d.node.ProposeAsSelf(ctx, report)
	return err
}

// pendingReport returns the command that brings the node's row in view up to date, or nil if the row
// is up to date or does not exist. Besides the device, the report has these fields:
//
//   - ReadsTo is the highest command version that the node supports.
//   - SealKept is any weakness in the storage of the seal secret, which encrypts the node's secrets on disk.
//   - Settings is nil unless the node's settings have changed and the command version supports the field.
func (d *Device) pendingReport(h *Health, view *fsm.View) *fsm.MemberReport {
	self, ok := view.Member(d.node.ID())
	if !ok {
		return nil
	}
	row := h.deviceRow(d, view, self.Device)
	sealWeakness := d.sealWeakness()
	own := d.node.Settings()
	if view.CommandVersion() < fsm.SealSourceSince {
		own.SealSource, own.ScratchInMemory = "", false
	}
	if view.CommandVersion() < fsm.LoopbackPortsSince {
		own.LoopbackPorts = nil
	}
	var changedSettings *fsm.MemberSettings
	if view.CommandVersion() >= fsm.MemberSettingsSince && !own.Equal(self.Settings) {
		changedSettings = &own
	}
	upToDate := deviceRowsEqual(row, self.Device) &&
		self.ReadsTo == d.node.MaxCommandVersion() &&
		self.SealKept == sealWeakness &&
		changedSettings == nil
	if upToDate {
		return nil
	}
	return &fsm.MemberReport{
		Node:     d.node.ID(),
		ReadsTo:  d.node.MaxCommandVersion(),
		Device:   row,
		SealKept: &sealWeakness,
		Settings: changedSettings,
	}
}

// ProbeStatus probes the device and returns its status. It returns an error only if ctx interrupts
// the probe. Problems with the device are reported in [Status.Err].
func (d *Device) ProbeStatus(ctx context.Context) (Status, error) {
	h, err := d.Probe(ctx)
	if h == nil {
		return Status{}, err
	}
	if err != nil {
		d.RequestProbe() // the background probe also reports the failure to the cluster
	}

	// The order matters: if stateIncomplete is false, a view that is read afterwards is complete.
	stateIncomplete := d.node.StateMayBeIncomplete()
	view := d.node.View()
	// d.slots caches which of the cluster's keys each object in the device is. Classify the objects again,
	// because view may contain keys that were unknown when the device was last scanned into that cache.
	d.slots.reclassifyAll(view)
	capabilities := d.token.Capabilities()
	status := Status{
		Info:      h.Info,
		State:     h.state(view),
		KCV:       dkek.KCV(h.DKEK.KCV),
		Tries:     h.Tries,
		Combines:  capabilities.Combines,
		Types:     capabilities.Types,
		BlobKinds: capabilities.BlobKinds,
		Weakness:  h.Weakness,
		ProbedAt:  h.ProbedAt,
		Err:       d.CheckUsableIn(view),
		Objects:   d.slots.Summary(),
	}
	// If the cluster has no DKEK, CheckUsableIn reports only that. A fault of the device takes precedence.
	if h.Err != nil && !errors.Is(h.Err, ErrDeviceBlank) {
		status.Err = h.Err
	}

	if status.Err != nil {
		d.summariseUnusableDevice(ctx, view, stateIncomplete, &status.Objects)
	}
	return status, nil
}

// summariseUnusableDevice sets the quarantined and undetermined objects in summary by listing the device,
// since an unusable device is not scanned into d.slots. If the listing fails, summary is left unchanged.
//
// The objects that exist only in this device count as quarantined. If stateIncomplete is true, however,
// the node is still catching up with the log, and such an object may yet turn out to be one of the
// cluster's keys. It then counts as undetermined, unless it appears to be another program's.
func (d *Device) summariseUnusableDevice(
	ctx context.Context, view *fsm.View, stateIncomplete bool, summary *ObjectSummary,
) {
	objects, err := d.listObjects(ctx)
	if err != nil {
		return
	}
	onlyCopies := d.findOnlyCopies(ctx, view, objects)
	isUndetermined := func(o QuarantinedObject) bool { return stateIncomplete && o.Why != reasonForeign }
	summary.Quarantined = slices.DeleteFunc(slices.Clone(onlyCopies), isUndetermined)
	summary.Undetermined = len(onlyCopies) - len(summary.Quarantined)
}

// RestoreProgress returns the reconciler's most recent figures on loading keys into the device. If
// the device has been erased since they were computed, no key counts as loaded or failed.
func (d *Device) RestoreProgress() LoadProgress {
	erased := d.reconciler.progressEraseCount.Load() != d.eraseCount.Load()
	p := *d.reconciler.progress.Load()
	if erased {
		p.Done, p.Failed = 0, 0
		p.Room = true // an erased device is not full
	}
	return p
}

// Status describes the node's device for an operator.
type Status struct {
	Info      hsm.Info
	State     string        // an hsm.State, or one of this package's State constants
	KCV       dkek.KCV      // check value of the device's DKEK; zero if it is unknown
	Tries     hsm.PINTries  // remaining PIN tries; a count is -1 if it is unknown
	Combines  bool          // whether the device combines the DKEK's shares itself
	Types     []hsm.KeyType // key types that the device supports
	BlobKinds []string      // formats of wrapped keys that the device reads and writes
	Weakness  string        // see Health.Weakness
	Err       error         // why keys cannot be used in the device, or nil
	ProbedAt  time.Time
	Objects   ObjectSummary
}
