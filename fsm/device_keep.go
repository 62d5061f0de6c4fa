package fsm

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
