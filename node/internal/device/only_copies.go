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
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// An "only copy" is an object in the device of which the cluster has no backup, so that erasing or
// discarding the device would lose it. Such objects are quarantined. This file has two parts:
//
//   - It classifies the X.509 certificates that other programs have stored with keys in a card. Such
//     a certificate can be an only copy even if its key is not.
//   - It reports the names of the device's only copies to the cluster.
//
// A device stores each object in a numbered slot, and a key's certificate has a slot number of its own. The
// [SlotTable] caches the contents of the slots, which it reads by a scan (a listing) of the device.

// noCertificateAtRisk is the result of classifyCertificate if there is no certificate to protect. No
// slot has this state.
const noCertificateAtRisk slotState = 0

// classifyCertificate describes and classifies the certificate that is stored with a key object. version
// is the cluster's version of that key, or nil. The result reuses the states that the [SlotTable] has for
// keys. It is one of:
//
//   - slotQuarantined, if the cluster does not have the certificate, which is thus an only copy.
//   - slotForeignCopy, if the cluster has a renewal of it. Operators are shown such a certificate
//     before the device is erased, but it does not block the erasure.
//   - noCertificateAtRisk, if the key has no certificate, or the cluster has the same one. This is also
//     the result if version is nil or destroyed, because the key object itself is then quarantined or
//     about to be deleted.
func classifyCertificate(view *fsm.View, key hsm.Object, version *fsm.Version) (QuarantinedObject, slotState) {
	if key.Certificate == nil || version == nil || !version.State.Live() {
		return QuarantinedObject{}, noCertificateAtRisk
	}
	stored, hasStored := view.Certificate(version.Key, version.N)
	if hasStored && bytes.Equal(stored.Leaf, key.Certificate.DER) {
		return QuarantinedObject{}, noCertificateAtRisk
	}

	cert := QuarantinedObject{Slot: key.Certificate.Slot, Type: "certificate", Label: text.SanitiseLabel(key.Label)}
	if hasStored && isRenewalOf(stored.Leaf, key.Certificate.DER) {
		cert.Why = "it is a previous certificate of " + versionName(view, version)
		return cert, slotForeignCopy
	}
	advice := "no certificate: " + hints.For(cause.CertificateOnlyOnDevice)
	if hasStored { // the cluster's certificate may be the newer one
		advice = "another certificate: " + hints.For(cause.CertificateDiffers)
	}
	cert.Why = fmt.Sprintf("it is stored with %s, for which the cluster has %s", versionName(view, version), advice)
	return cert, slotQuarantined
}

// isRenewalOf reports whether the certificate nextDER renews previousDER: it has the same subject,
// key and issuer, becomes valid no earlier, and expires later.
func isRenewalOf(nextDER, previousDER []byte) bool {
	next, nextErr := certs.ParseCertificate(nextDER)
	previous, previousErr := certs.ParseCertificate(previousDER)
	if nextErr != nil || previousErr != nil {
		return false
	}
	isLater := !next.NotBefore.Before(previous.NotBefore) && next.NotAfter.After(previous.NotAfter)
	return isLater && certs.SameSubjectAndKey(next, previous) && bytes.Equal(next.RawIssuer, previous.RawIssuer)
}

// certificateLocked applies classifyCertificate to the key in keySlot, as it was when the device was last
// scanned. The caller must hold s.mu.
func (s *SlotTable) certificateLocked(keySlot hsm.Slot) (QuarantinedObject, slotState) {
	key, ok := s.certifiedKeys[keySlot]
	if !ok || s.isEmptyLocked(keySlot) {
		return QuarantinedObject{}, noCertificateAtRisk
	}
	view := s.device.node.View()
	ref := s.contentLocked(keySlot).ref
	version, _ := view.Version(ref.Key, ref.N)
	return classifyCertificate(view, key, version)
}

// certificateAt is like certificateLocked, but acquires s.mu, and accepts the slot of either the
// key or its certificate.
func (s *SlotTable) certificateAt(slot hsm.Slot) (QuarantinedObject, slotState) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, key := range s.certifiedKeys {
		if occupiesSlot(key, slot) {
			return s.certificateLocked(key.Slot)
		}
	}
	return QuarantinedObject{}, noCertificateAtRisk
}

// recordCertificatesLocked records which keys in a listing of the device have a certificate,
// replacing the previous records. The caller must hold s.mu.
func (s *SlotTable) recordCertificatesLocked(objects []hsm.Object) {
	s.certifiedKeys = make(map[hsm.Slot]hsm.Object)
	for _, object := range objects {
		if object.Certificate != nil {
			s.certifiedKeys[object.Slot] = object
		}
	}
}

// occupiesSlot reports whether slot is the slot of the object, or of the certificate stored with it.
func occupiesSlot(object hsm.Object, slot hsm.Slot) bool {
	return object.Slot == slot || (object.Certificate != nil && object.Certificate.Slot == slot)
}

// dropCertificateRecord removes the record of a certificate after it, or its key, was deleted from
// the given slot.
func (s *SlotTable) dropCertificateRecord(deleted hsm.Slot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.certifiedKeys, func(_ hsm.Slot, key hsm.Object) bool { return occupiesSlot(key, deleted) })
}

// An onlyCopiesList names the only copies in a device. It applies only while the device has the same
// serial number and DKEK check value.
type onlyCopiesList struct {
	serial string
	kcv    dkek.KCV
	names  string // the text for [fsm.Device.OnlyCopies]
}

// reportOnlyCopies is the reconciler task that records the names of the quarantined objects in the
// replicated state. After a device has been removed, neither it nor its node can be queried, but
// operators still need to know what would be lost with it.
//
// The returned duration is how soon the task needs to run again, or 0 for the default interval.
func (r *Reconciler) reportOnlyCopies(ctx context.Context) (time.Duration, error) {
	d := r.device
	if r.node.StateMayBeIncomplete() {
		// While the node is catching up with the log, the cluster's keys could be mistaken for only copies.
		return time.Second, nil
	}
	if d.onlyCopiesList.Load() == nil {
		// This is the first report. The device may have been scanned before the log was replayed, in
		// which case keys of the cluster were quarantined as unknown. Classify those objects again.
		d.slots.reclassifyAll(r.node.View())
	}

	// A probe is the periodic query that updates d.health. Block probes while reading: if one detected a
	// new device in between, the objects of one device could be reported under the other's serial number.
	if err := d.probeLock.Acquire(ctx); err != nil {
		return 0, err
	}
	health := d.health.Load()
	// The order matters: a scan finds the symmetric keys, which are then identified one by one.
	wasScanned := d.slots.isFullyKnown()
	isIdentifying := d.slots.hasUnexaminedSymmetricKey()
	summary := d.slots.Summary() // the zero value if the device has not been scanned
	// Undetermined counts the objects that may yet turn out to be keys of the cluster.
	isComplete := summary.Slots > 0 && summary.Undetermined == 0 && d.slots.isFullyKnown()
	d.probeLock.Release()
	if isIdentifying {
		return time.Second, nil // an unidentified key may be one of the cluster's
	}
	if !wasScanned || !isComplete {
		return 0, nil // the next scan of the device wakes this task
	}

	names := nameObjects(summary.Quarantined, fsm.MaxOnlyCopiesLen)
	d.onlyCopiesList.Store(&onlyCopiesList{serial: health.Info.Serial, kcv: dkek.KCV(health.DKEK.KCV), names: names})

	view := r.node.View()
	self, ok := view.Member(r.node.ID())
	if !ok || self.Device == nil {
		return 0, nil
	}
	// Compute the names that a new report would carry if nothing else about the device had changed.
	lastReport := self.Device
	namesToReport := d.onlyCopiesFor(view, lastReport /* next */, lastReport /* previous */)
	if namesToReport == lastReport.OnlyCopies {
		return 0, nil
	}
	return 0, d.ReportIfChanged(ctx)
}

// nameObjects lists objects by type and label, in at most limit bytes.
func nameObjects(objects []QuarantinedObject, limit int) string {
	var listed []api.AsideObject
	for _, object := range objects {
		listed = append(listed, api.AsideObject{Type: string(object.Type), Label: object.Label})
	}
	return hints.FormatObjects(listed, limit)
}

// hasUnexaminedSymmetricKey reports whether the device holds a symmetric key that has yet to be
// identified. Nodes normally recognise a key by its [ObjectTag]. If a symmetric key has no tag,
// [SlotTable.identifySymmetricKeys] computes a MAC with it (importMAC), and compares that with the
// cluster's keys.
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

// onlyCopiesFor returns the value of the OnlyCopies field for next, a new report of the device to the
// cluster. previous is the last report, or nil.
//
// This process may have no list for the device, for example because the device has been unplugged or
// locked since the start. The previous value is then retained, provided that it refers to the same device
// and DKEK.
func (d *Device) onlyCopiesFor(view *fsm.View, next, previous *fsm.Device) string {
	// The field was introduced in the same command version as the DeviceKeep command. A report must not
	// carry it until that version is active.
	onlyCopiesSince := fsm.MinCommandVersion(fsm.KindDeviceKeep)
	if view.CommandVersion() < onlyCopiesSince {
		return ""
	}
	if list := d.onlyCopiesList.Load(); list != nil && list.serial == next.Serial && list.kcv == next.KCV {
		return list.names
	}
	if previous != nil && previous.Serial == next.Serial && previous.KCV == next.KCV {
		return previous.OnlyCopies
	}
	return ""
}
