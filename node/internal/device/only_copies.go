package device

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// unsavedCertificate returns the certificate that is stored with a key object, if the cluster does not have that
// certificate. It counts as a quarantined object. version is the object's key in the cluster, or nil. If version is not
// live, the key object itself is quarantined or about to be deleted, and its certificate is not reported separately.
func unsavedCertificate(view *fsm.View, key hsm.Object, version *fsm.Version) (_ AsideObject, ok bool) {
	if key.Certificate == nil || version == nil || !version.State.Live() {
		return AsideObject{}, false
	}
	if saved, ok := view.Certificate(version.Key, version.N); ok && bytes.Equal(saved.Leaf, key.Certificate.DER) {
		return AsideObject{}, false
	}
	why := fmt.Sprintf("it is stored with %s, for which the cluster has another certificate or none: "+
		"save it with nodectl key certificate set, or delete it", nameOf(view, version))
	return AsideObject{Slot: key.Certificate.Slot, Type: "certificate", Label: text.Printable(key.Label), Why: why}, true
}

// unsavedCertificateLocked is unsavedCertificate for the key in a slot, as last listed. The caller must hold s.mu.
func (s *Slots) unsavedCertificateLocked(view *fsm.View, slot hsm.Slot) (_ AsideObject, ok bool) {
	c := s.at(slot)
	if c == nil {
		return AsideObject{}, false
	}
	version, _ := view.Version(c.ref.Key, c.ref.N)
	return unsavedCertificate(view, s.certified[slot], version)
}

// recordCertificatesLocked records which of the listed keys have a certificate. The caller must hold s.mu.
func (s *Slots) recordCertificatesLocked(listed []hsm.Object) {
	s.certified = make(map[hsm.Slot]hsm.Object)
	for _, o := range listed {
		if o.Certificate != nil {
			s.certified[o.Slot] = o
		}
	}
}

// occupies reports whether a slot is that of an object, or of the certificate that is stored with it.
func occupies(o hsm.Object, slot hsm.Slot) bool {
	return o.Slot == slot || (o.Certificate != nil && o.Certificate.Slot == slot)
}

// forgetCertificate is called after the deletion of a slot, which may be that of a key or of its certificate.
func (s *Slots) forgetCertificate(deleted hsm.Slot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.certified, func(_ hsm.Slot, key hsm.Object) bool { return occupies(key, deleted) })
}

// isCertificate reports whether a slot is that of a certificate which is stored with a key.
func (s *Slots) isCertificate(slot hsm.Slot) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, key := range s.certified {
		if key.Certificate.Slot == slot {
			return true
		}
	}
	return false
}

// checkCertificateSaved refuses the deletion of a key object if its unsaved certificate would be deleted with it.
func (s *Slots) checkCertificateSaved(slot hsm.Slot) error {
	view := s.device.node.View()
	s.mu.Lock()
	defer s.mu.Unlock()
	if o, ok := s.unsavedCertificateLocked(view, slot); ok {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
			"deleting slot %d would also delete the certificate %q in slot %d: %s", slot, o.Label, o.Slot, o.Why)}
	}
	return nil
}

// onlyCopiesList is the value of [fsm.Device.OnlyCopies] for a device with a certain serial and DKEK.
type onlyCopiesList struct {
	serial string
	kcv    dkek.KCV
	names  string
}

// reportOnlyCopies records the names of the quarantined objects in the replicated state. The advice about a removed
// device needs them when neither the device nor its node can be queried any more.
func (r *Reconciler) reportOnlyCopies(ctx context.Context) (time.Duration, error) {
	d := r.device
	if err := d.probing.Take(ctx); err != nil { // otherwise the objects could be those of the previous device
		return 0, err
	}
	health, objects := d.health.Load(), d.slots.Objects()
	isComplete := objects.Slots > 0 && objects.Unknown == 0 && d.slots.areClean()
	d.probing.Give()
	if !isComplete || r.node.AwaitsState() {
		return 0, nil // listing the slots wakes the reconciler
	}
	var list []api.AsideObject
	for _, o := range objects.Aside {
		list = append(list, api.AsideObject{Type: string(o.Type), Label: o.Label})
	}
	names := hints.NameObjects(list, fsm.MaxOnlyCopies)
	d.onlyCopiesList.Store(&onlyCopiesList{health.Info.Serial, dkek.KCV(health.DKEK.KCV), names})
	view := r.node.View()
	if m, ok := view.Member(r.node.ID()); !ok || m.Device == nil ||
		m.Device.OnlyCopies == d.onlyCopiesFor(view, m.Device, m.Device) {
		return 0, nil
	}
	return 0, d.Report(ctx)
}

// onlyCopiesFor returns the value of OnlyCopies for a new report of the device. last is the previous report, or nil.
// Its value is retained until the objects have been listed, since the device may be missing or locked.
func (d *Device) onlyCopiesFor(view *fsm.View, row, last *fsm.Device) string {
	if view.CommandVersion() < fsm.Since(fsm.KindDeviceKeep) {
		return ""
	}
	if list := d.onlyCopiesList.Load(); list != nil && list.serial == row.Serial && list.kcv == row.KCV {
		return list.names
	}
	if last != nil && last.Serial == row.Serial && last.KCV == row.KCV {
		return last.OnlyCopies
	}
	return ""
}
