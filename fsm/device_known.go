package fsm

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// KnownDevices are the devices that have a DKEK of the cluster, by one state. A node keeps them outside its log,
// so that the restore of an earlier state forgets no stolen device.
type KnownDevices struct {
	Incarnation uint64 `cbor:"1,keyasint,omitempty"` // of that state
	Index       uint64 `cbor:"2,keyasint,omitempty"`
	// Devices have left, or are those of members. The latter have no Index and no Time.
	Devices []FormerDevice `cbor:"3,keyasint,omitempty"`
}

// ParseKnownDevices reads what [KnownDevices.Encode] wrote.
func ParseKnownDevices(content []byte) (*KnownDevices, error) {
	var known KnownDevices
	if err := unmarshalCanonical(content, &known); err != nil {
		return nil, fmt.Errorf("fsm: known devices: %w", err)
	}
	return &known, nil
}

// Encode returns the deterministic CBOR of the devices.
func (k *KnownDevices) Encode() ([]byte, error) { return marshalCanonical(k) }

func (k *KnownDevices) newerThan(v *View) bool {
	return k.Incarnation > v.Incarnation() || k.Incarnation == v.Incarnation() && k.Index > v.Index()
}

// UpdatedFrom returns what is known after a state was seen. An earlier state changes nothing, and no state takes back a loss.
func (k *KnownDevices) UpdatedFrom(v *View) *KnownDevices {
	if v.clusterVersion() < formerDevicesSince || k.newerThan(v) {
		return k
	}
	next := &KnownDevices{Incarnation: v.Incarnation(), Index: v.Index()}
	for d := range v.FormerDevices() {
		row := *d
		row.KCV = d.Exposure(v).KCV
		next.Devices = append(next.Devices, row)
	}
	for _, d := range k.Devices {
		if row, listed := v.formerDevice(d.Serial); d.Lost != "" && (!listed || row.Lost == "") {
			next.Devices = append(next.Devices, d)
		}
	}
	for m := range v.Members() {
		if d := m.Device; d != nil && v.isClusterDKEK(d.KCV) {
			next.Devices = append(next.Devices, FormerDevice{
				Serial: d.Serial, Kind: d.Kind, Node: m.ID, Name: m.Name, KCV: d.KCV, OnlyCopies: d.OnlyCopies,
			})
		}
	}
	return next
}

// MissingAfterRestore returns the devices of which a state would know too little after its restore without the lost members.
func (k *KnownDevices) MissingAfterRestore(v *View, lost []dkek.NodeID) (missing []FormerDevice) {
	followed := map[string]bool{} // the state lists these devices by itself when they leave
	for m := range v.Members() {
		if m.Device != nil && v.isClusterDKEK(m.Device.KCV) && (v.clusterVersion() >= formerDevicesSince || !slices.Contains(lost, m.ID)) {
			followed[m.Device.Serial] = true
		}
	}
	for _, d := range k.Devices {
		row, listed := v.formerDevice(d.Serial)
		lacksLoss := d.Lost != "" && (!listed || row.Lost == "")
		lacksDevice := k.newerThan(v) && !followed[d.Serial] && (!listed || d.Index != row.Index)
		if listed && d.KCV != row.KCV { // it was refilled since, so it counts like a member's device
			d.Index, d.Time = 0, 0
		}
		if lacksLoss || lacksDevice {
			missing = append(missing, d)
		}
	}
	return missing
}

// WithDevices returns the backup with these devices among its former ones, for the restore by a statement.
// A device without an Index leaves with that restore. The backup itself is not changed.
func (b *Backup) WithDevices(devices []FormerDevice, s *RecoverStatement) (*Backup, error) {
	view := b.Machine.State()
	t := newTxn(view, view.Index(), Command{})
	for _, d := range devices {
		if d.Index == 0 || d.Index > s.Index {
			d.Index, d.Time = s.Index, s.Time
		}
		if err := t.mergeFormerDevice(d); err != nil {
			return nil, fmt.Errorf("fsm: known devices: %w", err)
		}
	}
	return b.withCommitted(t), nil
}
