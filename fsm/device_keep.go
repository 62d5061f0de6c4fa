package fsm

// onlyCopiesSince is the first command version that has [DeviceKeep], [Device.OnlyCopies], and the corresponding
// fields of a [FormerDevice].
const onlyCopiesSince = 13

// DeviceKeep records that the owner keeps a [FormerDevice] without wiping it, usually because it holds objects that
// exist nowhere else. The device still has the DKEK, so its row stays open, and a [DeviceRetire] can follow.
type DeviceKeep struct {
	Serial string `cbor:"1,keyasint"`
	Index  uint64 `cbor:"2,keyasint"` // of the row, so that the command does not cover a later removal of the device
	Reason string `cbor:"3,keyasint"`
}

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
	known, ok := t.formerDevice(b.Serial)
	switch {
	case !ok:
		return Value{}, refuse(NotFound, "device %.64q is not listed as removed", b.Serial)
	case known.Lost != "":
		return Value{}, refuse(WrongState, "the device is recorded as lost, which cannot be undone")
	case known.Index != b.Index:
		return Value{}, refuse(Conflict, "the device was removed again since the list was read: read it again")
	}
	next := *known
	next.Kept = b.Reason
	t.putRow(&next)
	t.audit("device kept", known.Serial+" of "+known.Name, b.Reason,
		newAttrs("serial", b.Serial).with("device_kind", known.Kind).with("reason", b.Reason))
	return Value{}, nil
}
