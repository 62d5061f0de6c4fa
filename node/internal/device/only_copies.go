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
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// classifyCertificate describes the certificate that is stored with a key object. version is the object's key in the
// cluster, or nil. The use is slotQuarantined if the certificate is quarantined, and slotForeignCopy if the cluster has its renewal:
// it is then named before an erasure, but does not block it. The use is 0 if there is no certificate, if the cluster
// has the same one, or if version is not live, in which case the key object itself is quarantined or will be deleted.
func classifyCertificate(view *fsm.View, key hsm.Object, version *fsm.Version) (QuarantinedObject, slotState) {
	if key.Certificate == nil || version == nil || !version.State.Live() {
		return QuarantinedObject{}, 0
	}
	saved, ok := view.Certificate(version.Key, version.N)
	if ok && bytes.Equal(saved.Leaf, key.Certificate.DER) {
		return QuarantinedObject{}, 0
	}
	o := QuarantinedObject{Slot: key.Certificate.Slot, Type: "certificate", Label: text.Printable(key.Label)}
	if ok && isRenewalOf(saved.Leaf, key.Certificate.DER) {
		o.Why = "it is a previous certificate of " + versionName(view, version)
		return o, slotForeignCopy
	}
	o.Why = fmt.Sprintf("it is stored with %s, for which the cluster has another certificate or none: "+
		"save it with nodectl key certificate set, or delete it", versionName(view, version))
	return o, slotQuarantined
}

// isRenewalOf reports whether next has the subject, key and issuer of previous, starts no earlier and expires later.
func isRenewalOf(nextDER, previousDER []byte) bool {
	next, nextErr := certs.ParseCertificate(nextDER)
	previous, previousErr := certs.ParseCertificate(previousDER)
	if nextErr != nil || previousErr != nil {
		return false
	}
	isLater := !next.NotBefore.Before(previous.NotBefore) && next.NotAfter.After(previous.NotAfter)
	return isLater && certs.SameHolder(next, previous) && bytes.Equal(next.RawIssuer, previous.RawIssuer)
}

// certificateLocked is classifyCertificate for the key in a slot, as last listed. The caller must hold s.mu.
func (s *SlotTable) certificateLocked(slot hsm.Slot) (QuarantinedObject, slotState) {
	key, ok := s.certifiedKeys[slot]
	if !ok || s.isEmptyLocked(slot) {
		return QuarantinedObject{}, 0
	}
	view, ref := s.device.node.View(), s.contentLocked(slot).ref
	version, _ := view.Version(ref.Key, ref.N)
	return classifyCertificate(view, key, version)
}

// certificateAt is certificateLocked for a slot that may be that of a key or of its certificate.
func (s *SlotTable) certificateAt(slot hsm.Slot) (QuarantinedObject, slotState) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, key := range s.certifiedKeys {
		if occupiesSlot(key, slot) {
			return s.certificateLocked(key.Slot)
		}
	}
	return QuarantinedObject{}, 0
}

// recordCertificatesLocked records which of the listed keys have a certificate. The caller must hold s.mu.
func (s *SlotTable) recordCertificatesLocked(listed []hsm.Object) {
	s.certifiedKeys = make(map[hsm.Slot]hsm.Object)
	for _, o := range listed {
		if o.Certificate != nil {
			s.certifiedKeys[o.Slot] = o
		}
	}
}

// occupiesSlot reports whether a slot is that of an object, or of the certificate that is stored with it.
func occupiesSlot(o hsm.Object, slot hsm.Slot) bool {
	return o.Slot == slot || (o.Certificate != nil && o.Certificate.Slot == slot)
}

// dropCertificateRecord is called after the deletion of a slot, which may be that of a key or of its certificate.
func (s *SlotTable) dropCertificateRecord(deleted hsm.Slot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.certifiedKeys, func(_ hsm.Slot, key hsm.Object) bool { return occupiesSlot(key, deleted) })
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
	if r.node.StateMayBeIncomplete() || d.slots.hasUnexaminedSymmetricKey() {
		return time.Second, nil // copies of the cluster's keys would look like only copies
	}
	if d.onlyCopiesList.Load() == nil { // the device may have been listed before the log was replayed
		d.slots.reclassifyAll(r.node.View())
	}
	if err := d.probeLock.Take(ctx); err != nil { // otherwise the objects could be those of the previous device
		return 0, err
	}
	health, objects := d.health.Load(), d.slots.Summary()
	isComplete := objects.Slots > 0 && objects.Undetermined == 0 && d.slots.isFullyKnown()
	d.probeLock.Give()
	if !isComplete {
		return 0, nil // listing the slots wakes the reconciler
	}
	var list []api.AsideObject
	for _, o := range objects.Quarantined {
		list = append(list, api.AsideObject{Type: string(o.Type), Label: o.Label})
	}
	names := hints.NameObjects(list, fsm.MaxOnlyCopiesLen)
	d.onlyCopiesList.Store(&onlyCopiesList{health.Info.Serial, dkek.KCV(health.DKEK.KCV), names})
	view := r.node.View()
	if m, ok := view.Member(r.node.ID()); !ok || m.Device == nil ||
		m.Device.OnlyCopies == d.onlyCopiesFor(view, m.Device, m.Device) {
		return 0, nil
	}
	return 0, d.ReportIfChanged(ctx)
}

// hasUnexaminedSymmetricKey reports whether identifySymmetricKeys has yet to examine a key.
func (s *SlotTable) hasUnexaminedSymmetricKey() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.otherSlots {
		if c.isUntagged() && c.Object.Type.Symmetric() && c.importMAC == nil {
			return true
		}
	}
	return false
}

// onlyCopiesFor returns the value of OnlyCopies for a new report of the device. last is the previous report, or nil.
// Its value is retained until the objects have been listed, since the device may be missing or locked.
func (d *Device) onlyCopiesFor(view *fsm.View, row, last *fsm.Device) string {
	if view.CommandVersion() < fsm.MinCommandVersion(fsm.KindDeviceKeep) {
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
