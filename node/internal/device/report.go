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

// States of a device that status shows, in addition to those of hsm.State.
const (
	StateGone        = "gone"
	StateLocked      = "locked"       // its DKEK is complete, but nobody could log in
	StateForeignDKEK = "foreign DKEK" // complete, and another cluster's
	StateFormerDKEK  = api.DeviceFormer
)

// state returns the state of the device as status shows it.
func (h *Health) state(view *fsm.View) string {
	proven, ok := view.ProvenSharing()
	switch {
	case h.Info.State == "" || h.Err != nil && h.Info.State == hsm.Ready && h.DKEK.Shares == 0 && !h.Info.LoggedIn && IsPINError(h.Err):
		if h.Info.State == "" {
			return StateGone
		}
		return StateLocked
	case errors.Is(h.Err, hsm.ErrGone), h.Err != nil && h.Info.State == hsm.Ready && h.DKEK.Missing == 0 && h.DKEK.KCV == (hsm.KCV{}):
		return StateGone
	case h.Info.State == hsm.Ready && view.IsFormer(dkek.KCV(h.DKEK.KCV)):
		return StateFormerDKEK
	case ok && h.Info.State == hsm.Ready && dkek.KCV(h.DKEK.KCV) != proven.KCV:
		return StateForeignDKEK
	}
	return string(h.Info.State)
}

// deviceRow returns what the cluster is told about the device. What the last look could not find out
// (no login, device gone) stays as it was reported, so that a lost login does not look like
// another device.
func (h *Health) deviceRow(d *Device, view *fsm.View, last *fsm.Device) *fsm.Device {
	switch {
	case h.Info.State == "" && last != nil: // it was not seen since the start
		gone := *last
		gone.State, gone.Weakness = StateGone, cmp.Or(last.Weakness, text.Clip(h.Weakness, fsm.MaxShortTextLen))
		return &gone
	case h.Info.Serial == "":
		return last
	}
	capabilities := d.token.Capabilities()
	// Members with an older build refuse a key type that came with a later command version.
	types := slices.DeleteFunc(slices.Clone(capabilities.Types), func(t hsm.KeyType) bool { return !fsm.SupportsKeyType(view, t) })
	row := &fsm.Device{
		Kind: h.Info.Kind, Serial: h.Info.Serial, Label: text.Printable(h.Info.Label), State: h.state(view),
		KCV: dkek.KCV(h.DKEK.KCV), BlobKinds: capabilities.BlobKinds, Types: types,
		Slots: uint32(max(h.Info.Slots, 0)), Combines: capabilities.Combines, Weakness: text.Clip(h.Weakness, fsm.MaxShortTextLen),
	}
	unknown := row.State == StateGone || row.State == StateLocked
	if unknown && last != nil && last.Serial == row.Serial {
		row.KCV, row.Weakness = last.KCV, cmp.Or(last.Weakness, row.Weakness)
	}
	row.OnlyCopies = d.onlyCopiesFor(view, row, last)
	return row
}

func deviceRowsEqual(a, b *fsm.Device) bool {
	if a == nil || b == nil {
		return a == b
	}
	x, y := *a, *b
	x.Types, y.Types = nil, nil
	return slices.Equal(a.Types, b.Types) && slices.Equal(a.BlobKinds, b.BlobKinds) &&
		x.Kind == y.Kind && x.Serial == y.Serial && x.Label == y.Label && x.State == y.State &&
		x.KCV == y.KCV && x.Slots == y.Slots && x.Combines == y.Combines && x.Weakness == y.Weakness &&
		x.OnlyCopies == y.OnlyCopies
}

// ReportIfChanged tells the cluster about the device if something has changed. The cluster refuses keys
// that were made in a device that was not reported.
func (d *Device) ReportIfChanged(ctx context.Context) error {
	if err := d.reportLock.Take(ctx); err != nil {
		return err
	}
	defer d.reportLock.Give()
	h := d.health.Load()
	if h == nil || d.pendingReport(h, d.node.View()) == nil {
		return nil
	}
	// What the device could not tell stays as the cluster has it now. A log that is still being
	// read may have an older value.
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	view, err := d.node.LatestView(ctx)
	if err != nil {
		return err
	}
	if report := d.pendingReport(h, view); report != nil {
		_, err = d.node.ProposeAsSelf(ctx, report)
	}
	return err
}

// pendingReport returns what the cluster should be told about the device, or nil.
func (d *Device) pendingReport(h *Health, view *fsm.View) *fsm.MemberReport {
	member, ok := view.Member(d.node.ID())
	if !ok {
		return nil
	}
	row, kept := h.deviceRow(d, view, member.Device), d.sealWeakness()
	if deviceRowsEqual(row, member.Device) && member.ReadsTo == d.node.MaxCommandVersion() && member.SealKept == kept {
		return nil
	}
	return &fsm.MemberReport{Node: d.node.ID(), ReadsTo: d.node.MaxCommandVersion(), Device: row, SealKept: &kept}
}

// ProbeStatus looks at the device and returns its state.
func (d *Device) ProbeStatus(ctx context.Context) (Status, error) {
	h, err := d.Probe(ctx)
	if h == nil {
		return Status{}, err
	}
	if err != nil {
		d.RequestProbe() // so that the other members are told at once
	}
	awaits := d.node.StateMayBeIncomplete()
	view := d.node.View() // read after awaits: if that is false, this view is complete
	d.slots.reclassifyAll(view)
	capabilities := d.token.Capabilities()
	s := Status{
		Info: h.Info, State: h.state(view), KCV: dkek.KCV(h.DKEK.KCV), Tries: h.Tries,
		Combines: capabilities.Combines, Types: capabilities.Types, BlobKinds: capabilities.BlobKinds, Weakness: h.Weakness, ProbedAt: h.ProbedAt,
		Err: d.CheckUsableIn(view), Objects: d.slots.Summary(),
	}
	if h.Err != nil && !errors.Is(h.Err, ErrDeviceBlank) {
		s.Err = h.Err // the device's own error comes first, also before there is a DKEK
	}
	if s.Err != nil { // no slot is listed then
		if objects, err := d.listObjects(ctx); err == nil {
			all := d.findOnlyCopies(ctx, view, objects)
			s.Objects.Quarantined = slices.DeleteFunc(slices.Clone(all), func(o QuarantinedObject) bool { return awaits && o.Why != reasonForeign })
			s.Objects.Undetermined = len(all) - len(s.Objects.Quarantined)
		}
	}
	return s, nil
}

// RestoreProgress returns the reconciler's last figures. If the device was erased since, nothing counts as loaded.
func (d *Device) RestoreProgress() LoadProgress {
	erased := d.reconciler.progressEraseCount.Load() != d.eraseCount.Load()
	p := *d.reconciler.progress.Load()
	if erased {
		p.Done, p.Failed, p.Room = 0, 0, true
	}
	return p
}

// Status is what a node says about its own device.
type Status struct {
	Info     hsm.Info
	State    string // of hsm.State, or "gone", "locked", "foreign DKEK", "former DKEK"
	KCV      dkek.KCV
	Tries    hsm.PINTries // -1 where the device cannot tell
	Combines bool
	Types    []hsm.KeyType
	// BlobKinds are those that it reads and writes.
	BlobKinds []string
	Weakness  string
	Err       error // why keys cannot be used in it now, or nil
	ProbedAt  time.Time
	Objects   ObjectSummary
}
