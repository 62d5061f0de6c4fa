package fsm

import (
	"iter"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// formerDevicesSince is the first command version in which devices that leave are remembered.
const formerDevicesSince = 8

// FormerDevice is a device that left the cluster with the DKEK in it. No row is dropped to make room:
// devices beyond the limits are counted in the one row without a serial. Its change key is Serial, 00.
type FormerDevice struct {
	Serial string      `cbor:"1,keyasint,omitempty"`
	Kind   string      `cbor:"2,keyasint,omitempty"`
	Node   dkek.NodeID `cbor:"3,keyasint,omitzero"` // that had it
	Name   string      `cbor:"4,keyasint,omitempty"`
	KCV    dkek.KCV    `cbor:"5,keyasint"` // of the DKEK that it has
	Index  uint64      `cbor:"6,keyasint"` // in the log, when it left
	Time   int64       `cbor:"7,keyasint"`
	// Open is how many devices of this row wait for a [DeviceRetire]: 0 or 1 in a row with a serial.
	Open uint64 `cbor:"8,keyasint,omitempty"`
	// Lost is the reason with which an operator recorded it as lost. Such a row stays.
	Lost string `cbor:"9,keyasint,omitempty"`
	// Kept is the reason of a [DeviceKeep]. A kept device still has its DKEK, so Open is 1. Since command version 13.
	Kept string `cbor:"10,keyasint,omitempty"`
	// OnlyCopies is the [Device.OnlyCopies] that its member last reported. Since command version 13.
	OnlyCopies string `cbor:"11,keyasint,omitempty"`
}

func (*FormerDevice) table() Table         { return TableFormerDevices }
func (d *FormerDevice) primaryKey() string { return d.Serial + "\x00" }

// FormerDevices yields the devices that left with the DKEK, by serial.
func (v *View) FormerDevices() iter.Seq[*FormerDevice] {
	return scanRows[*FormerDevice](v, TableFormerDevices, byPrimaryKey, "")
}

func (v *View) formerDevice(serial string) (*FormerDevice, bool) {
	return getRow[*FormerDevice](v, TableFormerDevices, serial+"\x00")
}

// recordFormerDevice remembers the device that a member had, if it has the DKEK. The member's row must
// already be removed or changed.
func (t *txn) recordFormerDevice(m *Member) {
	d := m.Device
	if t.clusterVersion() < formerDevicesSince || d == nil {
		return
	}
	if t.clusterVersion() >= ExposureSince && !t.isClusterDKEK(d.KCV) { // it may have been filled since its last report
		filled := *d
		filled.KCV, d = t.newestPossibleKCV(m.ID, d.Serial, d.KCV, m.Emptied), &filled
	}
	if !t.isClusterDKEK(d.KCV) {
		return
	}
	for other := range t.Members() {
		if other.Device != nil && other.Device.Serial == d.Serial && other.Device.KCV == d.KCV {
			return // it was moved to that member
		}
	}
	next := FormerDevice{Serial: d.Serial, Kind: d.Kind, Node: m.ID, Name: m.Name, Open: 1, OnlyCopies: d.OnlyCopies}
	if known, ok := t.formerDevice(d.Serial); ok {
		next.Lost = known.Lost
	} else if !t.canListFormerDevice(m.ID) {
		next = FormerDevice{}
		if unlisted, ok := t.formerDevice(""); ok {
			next = *unlisted
		}
		next.Open++
		t.audit("device unlisted", m.Name, d.Serial, d.auditAttrs())
	}
	next.KCV, next.Index, next.Time = d.KCV, t.logIndex, t.now
	if t.clusterVersion() >= ExposureSince { // the row outlasts the ceremony
		next.KCV = t.newestPossibleKCV(m.ID, d.Serial, d.KCV, 0)
	}
	if known, ok := t.formerDevice(next.Serial); ok && t.clusterVersion() >= ExposureSince && known.KCV == t.cluster().Proven.KCV && !t.isStagedDKEK(d.KCV) {
		next.KCV = known.KCV // a member's report of an earlier DKEK does not take back that it had this one
	}
	t.putRow(&next)
}

// isClusterDKEK tells whether a check value is that of the cluster's DKEK, or of one that is being made.
func (v *View) isClusterDKEK(kcv dkek.KCV) bool {
	for s := range v.Sharings() {
		if s.KCV == kcv && s.Status != SharingDropped {
			return kcv != dkek.KCV{}
		}
	}
	return false
}

// canListFormerDevice keeps one member from filling the table with serials that it makes up.
func (t *txn) canListFormerDevice(node dkek.NodeID) bool {
	own := 0
	for d := range t.FormerDevices() {
		if d.Node == node {
			own++
		}
	}
	return own < MaxFormerDevicesPerMember && t.rowCount(TableFormerDevices) < MaxFormerDevices
}

// recordDeviceReturn closes the row of a device that a member has again, with the DKEK or without. A device
// that is locked or does not answer shows neither, and could leave again unnoticed.
func (t *txn) recordDeviceReturn(m *Member) {
	d := m.Device
	known, ok := t.formerDevice(d.Serial)
	empty := d.State == string(hsm.Blank) || d.State == string(hsm.SharesMissing)
	if ok && known.Open > 0 && (empty || d.KCV != dkek.KCV{}) {
		t.resolveFormerDevice(*known)
		t.audit("device back", m.Name, d.Serial, d.auditAttrs())
	}
}

func (t *txn) resolveFormerDevice(d FormerDevice) {
	d.Kept = ""
	if d.Open = 0; d.Lost == "" {
		t.removeRow(&d)
	} else {
		t.putRow(&d)
	}
}

// DeviceRetire is an operator's word about a [FormerDevice]: it was wiped or destroyed, or it is lost.
type DeviceRetire struct {
	Serial string `cbor:"1,keyasint,omitempty"` // empty: the devices that are only counted
	Index  uint64 `cbor:"2,keyasint"`           // of the row, so that the word covers no device that left later
	Lost   bool   `cbor:"3,keyasint,omitempty"`
	Reason string `cbor:"4,keyasint"`
}

func (*DeviceRetire) Kind() Kind { return KindDeviceRetire }

func (b *DeviceRetire) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	if b.Reason == "" {
		return Value{}, refuse(BadRequest, "a reason is needed: say what happened to the device")
	}
	if err := validateText("reason", b.Reason, MaxShortTextLen); err != nil {
		return Value{}, err
	}
	known, ok := t.formerDevice(b.Serial)
	switch {
	case !ok:
		return Value{}, refuse(NotFound, "no device %.64q has left with the DKEK", b.Serial)
	case known.Open == 0:
		return Value{}, refuse(WrongState, "the device is recorded as lost, and that stays: its DKEK may have been copied")
	case known.Index != b.Index:
		return Value{}, refuse(Conflict, "a device has left since the list was read: read it again")
	}
	next, action := *known, "device erased"
	if b.Lost {
		next.Lost, action = b.Reason, "device lost"
	}
	t.resolveFormerDevice(next)
	target := "unlisted devices"
	if b.Serial != "" {
		target = known.Serial + " of " + known.Name
	}
	t.audit(action, target, b.Reason, newAttrs("serial", b.Serial).with("device_kind", known.Kind).with("reason", b.Reason))
	return Value{}, nil
}
