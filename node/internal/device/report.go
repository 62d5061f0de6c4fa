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
	DeviceGone    = "gone"
	DeviceLocked  = "locked"       // its DKEK is complete, but nobody could log in
	DeviceForeign = "foreign DKEK" // complete, and another cluster's
	DeviceFormer  = api.DeviceFormer
)

// standing returns the state of the device as status shows it.
func (h *DeviceHealth) standing(view *fsm.View) string {
	proven, ok := view.ProvenSharing()
	switch {
	case h.Info.State == "" || h.Err != nil && h.Info.State == hsm.Ready && h.DKEK.Shares == 0 && !h.Info.LoggedIn && IsPINError(h.Err):
		if h.Info.State == "" {
			return DeviceGone
		}
		return DeviceLocked
	case errors.Is(h.Err, hsm.ErrGone), h.Err != nil && h.Info.State == hsm.Ready && h.DKEK.Missing == 0 && h.DKEK.KCV == (hsm.KCV{}):
		return DeviceGone
	case h.Info.State == hsm.Ready && view.IsFormer(dkek.KCV(h.DKEK.KCV)):
		return DeviceFormer
	case ok && h.Info.State == hsm.Ready && dkek.KCV(h.DKEK.KCV) != proven.KCV:
		return DeviceForeign
	}
	return string(h.Info.State)
}

// row returns what the cluster is told about the device. What the last look could not find out
// (no login, device gone) stays as it was reported, so that a lost login does not look like
// another device.
func (h *DeviceHealth) row(d *Device, view *fsm.View, last *fsm.Device) *fsm.Device {
	switch {
	case h.Info.State == "" && last != nil: // it was not seen since the start
		gone := *last
		gone.State, gone.Weakness = DeviceGone, cmp.Or(last.Weakness, text.Clip(h.Weakness, fsm.MaxShortTextLen))
		return &gone
	case h.Info.Serial == "":
		return last
	}
	capabilities := d.token.Capabilities()
	// Members with an older build refuse a key type that came with a later command version.
	types := slices.DeleteFunc(slices.Clone(capabilities.Types), func(t hsm.KeyType) bool { return !fsm.SupportsKeyType(view, t) })
	row := &fsm.Device{
		Kind: h.Info.Kind, Serial: h.Info.Serial, Label: text.Printable(h.Info.Label), State: h.standing(view),
		KCV: dkek.KCV(h.DKEK.KCV), BlobKinds: capabilities.BlobKinds, Types: types,
		Slots: uint32(max(h.Info.Slots, 0)), Combines: capabilities.Combines, Weakness: text.Clip(h.Weakness, fsm.MaxShortTextLen),
	}
	unknown := row.State == DeviceGone || row.State == DeviceLocked
	if unknown && last != nil && last.Serial == row.Serial {
		row.KCV, row.Weakness = last.KCV, cmp.Or(last.Weakness, row.Weakness)
	}
	row.OnlyCopies = d.onlyCopiesFor(view, row, last)
	return row
}

func sameDevice(a, b *fsm.Device) bool {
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

// Report tells the cluster about the device if something has changed. The cluster refuses keys
// that were made in a device that was not reported.
func (d *Device) Report(ctx context.Context) error {
	if err := d.reports.Take(ctx); err != nil {
		return err
	}
	defer d.reports.Give()
	h := d.health.Load()
	if h == nil || d.unreported(h, d.node.View()) == nil {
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
	if report := d.unreported(h, view); report != nil {
		_, err = d.node.ProposeAsSelf(ctx, report)
	}
	return err
}

// unreported returns what the cluster should be told about the device, or nil.
func (d *Device) unreported(h *DeviceHealth, view *fsm.View) *fsm.MemberReport {
	member, ok := view.Member(d.node.ID())
	if !ok {
		return nil
	}
	row, kept := h.row(d, view, member.Device), d.sealKept()
	if sameDevice(row, member.Device) && member.ReadsTo == d.node.MaxCommandVersion() && member.SealKept == kept {
		return nil
	}
	return &fsm.MemberReport{Node: d.node.ID(), ReadsTo: d.node.MaxCommandVersion(), Device: row, SealKept: &kept}
}

// Status looks at the device and returns its state.
func (d *Device) Status(ctx context.Context) (Status, error) {
	h, err := d.Look(ctx)
	if h == nil {
		return Status{}, err
	}
	if err != nil {
		d.Suspect() // so that the other members are told at once
	}
	awaits := d.node.StateMayBeIncomplete()
	view := d.node.View() // read after awaits: if that is false, this view is complete
	d.slots.recognise(view)
	capabilities := d.token.Capabilities()
	s := Status{
		Info: h.Info, State: h.standing(view), KCV: dkek.KCV(h.DKEK.KCV), Tries: h.Tries,
		Combines: capabilities.Combines, Types: capabilities.Types, BlobKinds: capabilities.BlobKinds, Weakness: h.Weakness, Looked: h.Looked,
		Err: d.UsableIn(view), Objects: d.slots.Objects(),
	}
	if h.Err != nil && !errors.Is(h.Err, ErrDeviceBlank) {
		s.Err = h.Err // the device's own error comes first, also before there is a DKEK
	}
	if s.Err != nil { // no slot is listed then
		if objects, err := d.list(ctx); err == nil {
			all := d.onlyCopies(ctx, view, objects)
			s.Objects.Aside = slices.DeleteFunc(slices.Clone(all), func(o AsideObject) bool { return awaits && o.Why != whyForeign })
			s.Objects.Unknown = len(all) - len(s.Objects.Aside)
		}
	}
	return s, nil
}

// RestoreProgress returns the reconciler's last figures. If the device was erased since, nothing counts as loaded.
func (d *Device) RestoreProgress() Progress {
	erased := d.reconciler.progressOf.Load() != d.erasures.Load()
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
	Looked    time.Time
	Objects   Objects
}
