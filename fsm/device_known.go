package fsm

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// KnownDevices is a node's own record of the devices that contain a DKEK of the cluster.
//
// The replicated state tracks the devices that have left with a DKEK (see [FormerDevice]), but
// restoring a backup would forget those that were provisioned or stolen after the backup was made.
// Each node therefore stores this record outside its log, and keeps it current with
// [KnownDevices.UpdatedFrom]. Before a restore, [KnownDevices.MissingAfterRestore] finds the devices
// that would be forgotten, and [Merge] adds them to the state.
type KnownDevices struct {
	// Incarnation and Index identify the state from which the record was last updated.
	Incarnation uint64 `cbor:"1,keyasint,omitempty"`
	Index       uint64 `cbor:"2,keyasint,omitempty"`

	// Devices lists both the former devices and those that members are using. An entry's Index and Time
	// are the log index and time at which the device left, so they are zero for a device in use. An
	// entry's Lost is the reason with which an operator recorded the device as lost, or empty.
	Devices []FormerDevice `cbor:"3,keyasint,omitempty"`
}

// ParseKnownDevices decodes the output of [KnownDevices.Encode].
func ParseKnownDevices(content []byte) (*KnownDevices, error) {
	var known KnownDevices
	if err := unmarshalCanonical(content, &known); err != nil {
		return nil, fmt.Errorf("fsm: corrupt list of known devices: %w", err)
	}
	return &known, nil
}

// Encode returns the deterministic CBOR encoding of the record.
func (k *KnownDevices) Encode() ([]byte, error) { return marshalCanonical(k) }

// newerThan reports whether k was updated from a later state than v.
func (k *KnownDevices) newerThan(v *View) bool {
	return k.Incarnation > v.Incarnation() || (k.Incarnation == v.Incarnation() && k.Index > v.Index())
}

// UpdatedFrom returns a new record with the devices in v, and with those that k records as lost and
// v does not. It returns k itself if v is older than k, or if the command version of v does not track
// former devices.
func (k *KnownDevices) UpdatedFrom(v *View) *KnownDevices {
	if v.clusterVersion() < formerDevicesSince || k.newerThan(v) {
		return k
	}
	updated := &KnownDevices{Incarnation: v.Incarnation(), Index: v.Index()}

	for d := range v.FormerDevices() {
		entry := *d
		entry.KCV = d.Exposure(v).KCV // the DKEK that it is assumed to have, which can be newer than d.KCV
		updated.Devices = append(updated.Devices, entry)
	}

	// Retain a loss even if v does not record it, as can happen after a restore.
	for _, d := range k.Devices {
		if d.Lost != "" && !v.recordsDeviceAsLost(d.Serial) {
			updated.Devices = append(updated.Devices, d)
		}
	}

	for m := range v.Members() {
		if d := m.Device; d != nil && v.isClusterDKEK(d.KCV) {
			updated.Devices = append(updated.Devices, FormerDevice{
				Serial:     d.Serial,
				Kind:       d.Kind,
				Node:       m.ID,
				Name:       m.Name,
				KCV:        d.KCV,
				OnlyCopies: d.OnlyCopies,
			})
		}
	}
	return updated
}

// recordsDeviceAsLost reports whether v lists the device with the given serial number as lost.
func (v *View) recordsDeviceAsLost(serial string) bool {
	d, ok := v.formerDevice(serial)
	return ok && d.Lost != ""
}

// MissingAfterRestore returns the devices in k whose existence, latest departure or loss would be missing
// from the cluster if it were restored to the state v. lostMembers are the members that the restore removes.
//
// If k is not newer than v, the result has only the devices that k records as lost and v does not. Any other
// device may be absent from v for a good reason, such as having been wiped since k was updated.
func (k *KnownDevices) MissingAfterRestore(v *View, lostMembers []dkek.NodeID) (missing []FormerDevice) {
	tracked := v.memberDevicesTrackedAfterRestore(lostMembers)
	for _, d := range k.Devices {
		restored, listed := v.formerDevice(d.Serial)
		lossMissing := d.Lost != "" && !v.recordsDeviceAsLost(d.Serial)
		departureRecorded := listed && d.Index == restored.Index
		deviceMissing := k.newerThan(v) && !tracked[d.Serial] && !departureRecorded
		if !lossMissing && !deviceMissing {
			continue
		}

		if listed && d.KCV != restored.KCV {
			// k and v show different DKEKs, so the device may have been provisioned again since v. A
			// zero Index makes the caller record it as leaving at the time of the restore.
			d.Index, d.Time = 0, 0
		}
		missing = append(missing, d)
	}
	return missing
}

// memberDevicesTrackedAfterRestore returns the serial numbers of the members' devices that have a DKEK of the
// cluster, and that the state will still track after a restore to v. Each of them either stays with its
// member, or becomes a former device because the member is among lostMembers.
func (v *View) memberDevicesTrackedAfterRestore(lostMembers []dkek.NodeID) map[string]bool {
	tracked := map[string]bool{}
	for m := range v.Members() {
		if m.Device == nil || !v.isClusterDKEK(m.Device.KCV) {
			continue
		}
		removalRecordsDevice := v.clusterVersion() >= formerDevicesSince
		if removalRecordsDevice || !slices.Contains(lostMembers, m.ID) {
			tracked[m.Device.Serial] = true
		}
	}
	return tracked
}
