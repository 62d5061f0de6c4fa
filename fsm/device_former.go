package fsm

import (
	"iter"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// formerDevicesSince is the first command version in which the state records former devices.
const formerDevicesSince = 8

// overflowSerial is the serial number of the overflow row, which is described at [FormerDevice].
const overflowSerial = ""

// A FormerDevice is the row of a device that left the cluster while it contained a DKEK, because its
// member was removed or reported a different device. Whoever has such a device may be able to unwrap
// the cluster's keys (see [FormerDevice.Exposure]). [DeviceLost] and [Merge] add such
// rows too.
//
// A former device starts as unresolved, which means that its fate is unknown. It is resolved when a
// member reports it as its device again (see recordDeviceReturn), or when an operator records that it
// was wiped or lost ([DeviceRetire], [DeviceLost]). The row of a resolved device is removed, unless the
// device has been recorded as lost.
//
// The number of rows is limited, and no row is evicted to make space. A device that cannot get a row of
// its own is called unlisted. Unlisted devices are merely counted in a shared overflow row, which has an
// empty Serial.
//
// The row key ([Change.Key]) is Serial followed by a zero byte.
type FormerDevice struct {
	Serial string      `cbor:"1,keyasint,omitempty"`
	Kind   string      `cbor:"2,keyasint,omitempty"` // see [Device.Kind]
	Node   dkek.NodeID `cbor:"3,keyasint,omitzero"`  // member that had the device, if known
	Name   string      `cbor:"4,keyasint,omitempty"` // name of that member
	KCV    dkek.KCV    `cbor:"5,keyasint"`           // check value of its presumed DKEK; see [Exposure.KCV]
	Index  uint64      `cbor:"6,keyasint"`           // log index at which it left, or was reported by [DeviceLost]
	Time   int64       `cbor:"7,keyasint"`           // log time of that event, in Unix milliseconds

	// Open is the number of unresolved devices in this row. It is 0 or 1, except in the overflow row.
	Open uint64 `cbor:"8,keyasint,omitempty"`

	// Lost is the reason that an operator gave when recording the device as lost, or empty.
	Lost string `cbor:"9,keyasint,omitempty"`

	// Kept is the reason that an operator gave for keeping the device without wiping it (see
	// [DeviceKeep]), or empty. Such a device remains unresolved. It requires command version 13.
	Kept string `cbor:"10,keyasint,omitempty"`

	// OnlyCopies is a human-readable list of the objects in this device of which the cluster has no
	// copy. It is the member's last report of [Device.OnlyCopies]. It requires command version 13.
	OnlyCopies string `cbor:"11,keyasint,omitempty"`
}

func (*FormerDevice) table() Table         { return TableFormerDevices }
func (d *FormerDevice) primaryKey() string { return d.Serial + "\x00" }

// FormerDevices iterates over the former devices in the order of their serial numbers.
func (v *View) FormerDevices() iter.Seq[*FormerDevice] {
	return scanRows[*FormerDevice](v, TableFormerDevices, byPrimaryKey, "")
}

// formerDevice returns the row with the given serial number, which may be [overflowSerial].
func (v *View) formerDevice(serial string) (*FormerDevice, bool) {
	return getRow[*FormerDevice](v, TableFormerDevices, serial+"\x00")
}

// recordFormerDevice records that m.Device has left the cluster, if it may contain one of the
// cluster's DKEKs and has not moved to another member. It does nothing before [formerDevicesSince].
//
// m is the member's old row. The caller must already have removed or replaced that row, or the device
// would appear to be still in use.
func (t *txn) recordFormerDevice(m *Member) {
	device := m.Device
	if t.clusterVersion() < formerDevicesSince || device == nil {
		return
	}
	if t.clusterVersion() >= exposureSince && !t.isClusterDKEK(device.KCV) {
		// The member's last report shows no DKEK of the cluster, but the device may have been
		// provisioned since. If a provision ceremony has released shares for the device, assume that it
		// has their DKEK. m.Emptied is the log index at which the device was last wiped or replaced, so
		// ceremonies that were closed before it do not count.
		provisioned := *device
		provisioned.KCV = t.newestPossibleKCV(m.ID, device.Serial, device.KCV, m.Emptied)
		device = &provisioned
	}
	if !t.isClusterDKEK(device.KCV) {
		return
	}
	for other := range t.Members() {
		if other.Device != nil && other.Device.Serial == device.Serial && other.Device.KCV == device.KCV {
			return // the device was moved to another member
		}
	}

	record := FormerDevice{
		Serial:     device.Serial,
		Kind:       device.Kind,
		Node:       m.ID,
		Name:       m.Name,
		Open:       1,
		OnlyCopies: device.OnlyCopies,
	}
	if existing, ok := t.formerDevice(device.Serial); ok {
		record.Lost = existing.Lost // a recorded loss is permanent
	} else if !t.canListFormerDevice(m.ID) {
		// Count the device in the overflow row. Its serial number is preserved in the audit log.
		record = FormerDevice{Serial: overflowSerial}
		if overflow, ok := t.formerDevice(overflowSerial); ok {
			record = *overflow
		}
		record.Open++
		t.audit("device unlisted", m.Name, device.Serial, device.auditAttrs())
	}

	record.Index, record.Time = t.logIndex, t.now
	record.KCV = t.formerDeviceKCV(m.ID, device, record.Serial)
	t.putRow(&record)
}

// formerDeviceKCV returns the check value to record for a device that has left the given member.
// rowSerial identifies the row that will be written: it is device.Serial or [overflowSerial].
//
// Since command version [exposureSince], the result assumes the worst case: the newest DKEK that the device
// may have. In earlier versions it is simply the value that the member reported.
func (t *txn) formerDeviceKCV(node dkek.NodeID, device *Device, rowSerial string) dkek.KCV {
	if t.clusterVersion() < exposureSince {
		return device.KCV
	}
	// The row exists already if the device has left before, or if it is the overflow row. If that row shows
	// the current DKEK, retain its value, since an older DKEK would understate what can be unwrapped. The
	// exception is a device with a staged DKEK: that DKEK has yet to become current, and so is newer.
	existing, ok := t.formerDevice(rowSerial)
	rowHasCurrentDKEK := ok && existing.KCV == t.cluster().Proven.KCV
	if rowHasCurrentDKEK && !t.isStagedDKEK(device.KCV) {
		return existing.KCV
	}
	// A provision ceremony may have put a newer DKEK into the device than its member reported. Record
	// that DKEK now, because the ceremony is eventually evicted from the state.
	return t.newestPossibleKCV(node, device.Serial, device.KCV, sinceLogStart)
}

// isClusterDKEK reports whether kcv is the check value of a past, current or upcoming DKEK of the
// cluster, according to the sharings that are in the state and were not dropped (abandoned).
func (v *View) isClusterDKEK(kcv dkek.KCV) bool {
	for sharing := range v.Sharings() {
		if sharing.KCV == kcv && sharing.Status != SharingDropped {
			return kcv != dkek.KCV{} // a sharing has a zero KCV until its check value is known
		}
	}
	return false
}

// canListFormerDevice reports whether another former device of the given member can have a row of
// its own. The limit per member prevents a malicious member from filling the table by reporting
// invented serial numbers.
func (t *txn) canListFormerDevice(node dkek.NodeID) bool {
	rowsOfNode := 0
	for d := range t.FormerDevices() {
		if d.Node == node {
			rowsOfNode++
		}
	}
	return rowsOfNode < MaxFormerDevicesPerMember && t.rowCount(TableFormerDevices) < MaxFormerDevices
}

// recordDeviceReturn resolves the former device, if any, that m has just reported as its device.
// m.Device must not be nil.
//
// The report must show either which DKEK the device has or that it has none. A device that is locked or does
// not respond shows neither, and stays unresolved. Otherwise the device could leave again unrecorded,
// because recordFormerDevice would find no check value in the member's row.
func (t *txn) recordDeviceReturn(m *Member) {
	device := m.Device
	former, ok := t.formerDevice(device.Serial)
	hasNoDKEK := device.State == string(hsm.Blank) || device.State == string(hsm.SharesMissing)
	dkekIsKnown := hasNoDKEK || device.KCV != dkek.KCV{}
	if ok && former.Open > 0 && dkekIsKnown {
		t.resolveFormerDevice(*former)
		t.audit("device back", m.Name, device.Serial, device.auditAttrs())
	}
}

// resolveFormerDevice marks the devices of row d as resolved. It removes the row, unless the row
// records a loss.
func (t *txn) resolveFormerDevice(d FormerDevice) {
	d.Kept = ""
	d.Open = 0
	if d.Lost == "" {
		t.removeRow(&d)
	} else {
		t.putRow(&d)
	}
}

// DeviceRetire is the command by which an operator records what became of a [FormerDevice]: it was
// wiped or destroyed, or it is lost. The state cannot verify this claim.
type DeviceRetire struct {
	// Serial identifies the device. If it is empty, the command applies to all devices in the overflow row.
	Serial string `cbor:"1,keyasint,omitempty"`

	// Index must equal [FormerDevice.Index]. The command therefore fails if, since the operator read
	// the list of former devices, the device has left again or the overflow row has gained a device.
	Index uint64 `cbor:"2,keyasint"`

	Lost   bool   `cbor:"3,keyasint,omitempty"` // false if the device was wiped or destroyed
	Reason string `cbor:"4,keyasint"`           // required
}

// Kind implements [Body].
func (*DeviceRetire) Kind() Kind { return KindDeviceRetire }

func (b *DeviceRetire) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	if b.Reason == "" {
		return Value{}, refuse(BadRequest, "a reason is required: describe what happened to the device")
	}
	if err := validateText("reason", b.Reason, MaxShortTextLen); err != nil {
		return Value{}, err
	}

	device, ok := t.formerDevice(b.Serial)
	switch {
	case !ok:
		return Value{}, refuse(NotFound,
			"device %.64q is not listed as a removed device that may still contain the DKEK: check the serial number",
			b.Serial)
	case device.Open == 0: // a resolved row exists only if it records a loss
		return Value{}, refuse(WrongState,
			"the device is recorded as lost, which cannot be undone because its DKEK may have been copied")
	case device.Index != b.Index:
		return Value{}, refuse(Conflict,
			"the list of removed devices has changed since it was read: check it and try again")
	}

	updated := *device
	action := "device erased"
	if b.Lost {
		updated.Lost = b.Reason
		action = "device lost"
	}
	t.resolveFormerDevice(updated)

	target := "unlisted devices"
	if b.Serial != overflowSerial {
		target = device.Serial + " of " + device.Name
	}
	t.audit(action, target, b.Reason,
		newAttrs("serial", b.Serial).with("device_kind", device.Kind).with("reason", b.Reason))
	return Value{}, nil
}

// keptDevicesSince is the first command version that has [DeviceKeep] and [FormerDevice.Kept]. It also
// introduces the OnlyCopies fields of [Device] and [FormerDevice], which list the objects that exist only in
// that device.
const keptDevicesSince = 13

// DeviceKeep is the command that records the decision to keep a [FormerDevice], a device that has
// left the cluster, without wiping it. The usual reason is that the device holds objects that exist
// nowhere else. Only an operator can request it.
//
// The device still contains the DKEK, so it remains listed as unresolved. A later [DeviceRetire] can
// record that it was wiped or lost.
type DeviceKeep struct {
	Serial string `cbor:"1,keyasint"`

	// Index must equal [FormerDevice.Index]. This makes the command fail if the device has returned
	// and left again since the operator read the list of former devices.
	Index uint64 `cbor:"2,keyasint"`

	Reason string `cbor:"3,keyasint"` // required
}

// Kind implements [Body].
func (*DeviceKeep) Kind() Kind { return KindDeviceKeep }

func (b *DeviceKeep) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	if b.Serial == "" || b.Reason == "" {
		return Value{}, refuse(BadRequest, "recording a device as kept requires its serial and a reason")
	}
	if err := validateText("reason", b.Reason, MaxShortTextLen); err != nil {
		return Value{}, err
	}

	device, ok := t.formerDevice(b.Serial)
	switch {
	case !ok:
		return Value{}, refuse(NotFound, "device %.64q is not listed as removed: check the serial number", b.Serial)
	case device.Lost != "":
		return Value{}, refuse(WrongState, "the device is recorded as lost, which cannot be undone")
	case device.Index != b.Index:
		return Value{}, refuse(Conflict,
			"the device returned and was removed again after the list of removed devices was read: "+
				"check the list and try again")
	}

	updated := *device
	updated.Kept = b.Reason
	t.putRow(&updated)
	t.audit("device kept", device.Serial+" of "+device.Name, b.Reason,
		newAttrs("serial", b.Serial).with("device_kind", device.Kind).with("reason", b.Reason))
	return Value{}, nil
}
