package fsm

import "github.com/keycustodian/keycustodian/dkek"

// KeyWeak marks versions as weak: the device that made them makes keys that can be guessed. The
// node that has the device says so. The mark stays when the device is replaced. Versions that
// were imported, destroyed, or marked before are skipped.
type KeyWeak struct {
	Node   dkek.NodeID  `cbor:"1,keyasint"`
	Serial string       `cbor:"2,keyasint"` // of its device, which made the versions
	Items  []VersionRef `cbor:"3,keyasint"`
	Reason string       `cbor:"4,keyasint"`
}

func (*KeyWeak) Kind() Kind { return KindKeyWeak }

func (b *KeyWeak) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(b.Node); err != nil {
		return Value{}, err
	}
	if err := validateVersionRefs(b.Items); err != nil {
		return Value{}, err
	}
	if b.Reason == "" {
		return Value{}, refuse(BadRequest, "a weak key needs a reason")
	}
	if err := validateText("reason", b.Reason, MaxShortTextLen); err != nil {
		return Value{}, err
	}
	if err := t.checkReportedDevice(b.Node, b.Serial); err != nil {
		return Value{}, err
	}
	for _, ref := range b.Items {
		v, ok := t.Version(ref.Key, ref.N)
		if !ok {
			return Value{}, refuse(NotFound, "no version %d of key %v", ref.N, ref.Key)
		}
		if v.Material.Serial != b.Serial {
			return Value{}, refuse(NotAllowed, "%s was made in device %.64s, not in %.64s", t.versionNameOf(ref), v.Material.Serial, b.Serial)
		}
		if v.Weak != "" || v.Imported != nil || !v.State.Live() {
			continue
		}
		next := *v
		next.Weak = b.Reason
		t.putRow(&next)
		t.audit("key weak", t.versionNameOf(ref), b.Reason, newAttrs("serial", b.Serial).with("reason", b.Reason))
	}
	return Value{}, nil
}
