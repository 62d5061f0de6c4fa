package fsm

import "github.com/keycustodian/keycustodian/dkek"

// KeyWeak is the command with which a node reports that its device has a flaw that makes the keys
// it generates guessable. It stores the reason in [Version.Weak] of each listed version, so that
// the record outlasts the device.
//
// The command fails unless every listed version originates in this device, according to the serial
// number in its [Material]. It skips versions that the device imported rather than generated, and
// those that are destroyed or already marked as weak.
type KeyWeak struct {
	Node   dkek.NodeID  `cbor:"1,keyasint"` // the proposing node
	Serial string       `cbor:"2,keyasint"` // serial number of the node's device
	Items  []VersionRef `cbor:"3,keyasint"` // versions to mark
	Reason string       `cbor:"4,keyasint"` // description of the flaw; must not be empty
}

// Kind implements [Body].
func (*KeyWeak) Kind() Kind { return KindKeyWeak }

// apply marks the versions, and adds an audit record for each one that it marks.
func (b *KeyWeak) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(b.Node); err != nil {
		return Value{}, err
	}
	if err := validateVersionRefs(b.Items); err != nil {
		return Value{}, err
	}
	if b.Reason == "" {
		return Value{}, refuse(BadRequest, "malformed request: a reason is required to mark a key as weak")
	}
	if err := validateText("reason", b.Reason, MaxShortTextLen); err != nil {
		return Value{}, err
	}
	if err := t.checkReportedDevice(b.Node, b.Serial); err != nil {
		return Value{}, err
	}

	for _, ref := range b.Items {
		version, ok := t.Version(ref.Key, ref.N)
		if !ok {
			return Value{}, refuse(NotFound, "version %d of key %v does not exist", ref.N, ref.Key)
		}
		if version.Material.Serial != b.Serial {
			return Value{}, refuse(NotAllowed, "%s was created in device %.64s, not in %.64s",
				t.versionNameOf(ref), version.Material.Serial, b.Serial)
		}
		if version.Weak != "" || version.Imported != nil || !version.State.Live() {
			continue // already marked, imported or destroyed
		}

		updated := *version
		updated.Weak = b.Reason
		t.putRow(&updated)
		t.audit("key weak", t.versionNameOf(ref), b.Reason, newAttrs("serial", b.Serial).with("reason", b.Reason))
	}
	return Value{}, nil
}
