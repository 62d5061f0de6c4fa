package fsm

import (
	"cmp"

	"github.com/keycustodian/keycustodian/dkek"
)

// DeviceLost is the command by which an operator records that a device with a DKEK may be in someone
// else's hands. It requires command version 11.
//
// Unlike [DeviceRetire], it also works for a device that is not listed as a [FormerDevice]. Such a
// device may have belonged to another cluster with the same DKEK, may have been forgotten in a
// restore, or may have been retired as wiped by mistake.
type DeviceLost struct {
	// Serial identifies the device. If it is empty, or the device cannot get a row of its own, the loss
	// is recorded in the overflow row, which stands for the devices that are not listed individually.
	Serial string `cbor:"1,keyasint,omitempty"`

	KCV    dkek.KCV `cbor:"2,keyasint"` // check value of the newest DKEK that the device may have
	Reason string   `cbor:"3,keyasint"` // required
}

// Kind implements [Body].
func (*DeviceLost) Kind() Kind { return KindDeviceLost }

func (b *DeviceLost) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	if b.Reason == "" {
		return Value{}, refuse(BadRequest, "a reason is required: describe what happened to the device")
	}
	return Value{}, b.record(t)
}

func (b *DeviceLost) record(t *txn) *Error {
	device := FormerDevice{Serial: b.Serial, KCV: b.KCV, Index: t.logIndex, Time: t.now, Lost: b.Reason}
	if err := t.mergeFormerDevice(device); err != nil {
		return err
	}
	t.audit("device lost", cmp.Or(b.Serial, "unlisted devices"), b.Reason,
		newAttrs("serial", b.Serial).with("kcv", b.KCV.String()).with("reason", b.Reason))
	return nil
}

func (d *FormerDevice) validate() *Error {
	for _, text := range []string{d.Serial, d.Kind, d.Name, d.Lost, d.Kept} {
		if err := validateText("device", text, MaxShortTextLen); err != nil {
			return err
		}
	}
	if d.KCV == (dkek.KCV{}) {
		return refuse(BadRequest, "the record of a removed device must include the key check value of its DKEK")
	}
	return validateText("list of objects", d.OnlyCopies, MaxOnlyCopiesLen)
}

// mergeFormerDevice adds d to the former devices, or merges it into the existing row with the same
// serial number. A merge does not clear a recorded loss, and does not replace the row's DKEK with an
// older one.
//
// d has one of three sources: an operator's report of a loss ([DeviceLost]), the previous cluster in a rebuild
// ([InheritedRecord]), or a node's local record of devices in a restore ([KnownDevices]). The last two can
// also supply a copy of the overflow row, which stands for several devices.
func (t *txn) mergeFormerDevice(d FormerDevice) *Error {
	if err := d.validate(); err != nil {
		return err
	}

	// Open counts a row's unresolved devices: those that have not returned and are not known to be wiped or lost.
	var copiedOverflowCount uint64
	if d.Serial == overflowSerial {
		copiedOverflowCount = d.Open
	}

	// If there is no capacity for a new row, count the device in the overflow row.
	if _, listed := t.formerDevice(d.Serial); !listed && !t.canListFormerDevice(d.Node) {
		d = FormerDevice{Serial: overflowSerial, KCV: d.KCV, Index: d.Index, Time: d.Time, Lost: d.Lost}
	}

	merged := d
	var storedOverflowCount uint64 // stays 0 if d has a row of its own
	if existing, ok := t.formerDevice(d.Serial); ok {
		merged = *existing
		merged.Lost = cmp.Or(existing.Lost, d.Lost)
		merged.Index = max(existing.Index, d.Index)
		merged.Time = max(existing.Time, d.Time)
		merged.Kept = d.Kept
		merged.OnlyCopies = cmp.Or(d.OnlyCopies, existing.OnlyCopies)
		if t.dkekRank(d.KCV) > t.dkekRank(existing.KCV) { // a higher rank means a newer DKEK
			merged.KCV = d.KCV
		}
		if d.Serial == overflowSerial {
			storedOverflowCount = existing.Open
		}
	}

	switch {
	case copiedOverflowCount > 0:
		// The copy and the stored row may have counted the same devices, so do not add the two counts.
		merged.Open = max(storedOverflowCount, copiedOverflowCount)
	case d.Lost != "":
		merged.Open = storedOverflowCount // a lost device is resolved, so d adds nothing
	default:
		merged.Open = storedOverflowCount + 1
	}
	if merged.Lost != "" {
		merged.Kept = "" // a lost device cannot also be in safekeeping
	}
	t.putRow(&merged)
	return nil
}
