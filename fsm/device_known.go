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

// A DeviceAct is an action that an operator can instruct a node to perform on its device.
type DeviceAct string

// These are the actions of a [DeviceStatement].
const (
	ActWipe   DeviceAct = "wipe"   // erase the whole device
	ActAdopt  DeviceAct = "adopt"  // import a quarantined object as a key of the cluster
	ActDelete DeviceAct = "delete" // delete a quarantined object
)

// A DeviceStatement instructs one node to act on its device. An operator signs it in the signature
// domain [DomainDevice], which keeps the signature from being valid for other kinds of statement.
//
// The statement does not go through the Raft log. The node verifies the signature itself, and so does
// not have to trust the leader or the members that forward the statement. It executes each statement
// at most once.
type DeviceStatement struct {
	Cluster     dkek.ClusterID `cbor:"1,keyasint"`
	Incarnation uint64         `cbor:"2,keyasint"`
	Request     RequestID      `cbor:"3,keyasint"` // random ID by which the node detects a replay
	Expires     int64          `cbor:"4,keyasint"` // Unix milliseconds, at most [MaxDeviceCommandTTL] ahead

	// Node, DeviceKind and DeviceSerial identify the node and the device that it must have.
	Node         dkek.NodeID `cbor:"5,keyasint"`
	DeviceKind   string      `cbor:"6,keyasint"`
	DeviceSerial string      `cbor:"7,keyasint"`

	Act  DeviceAct `cbor:"8,keyasint"`
	Slot uint32    `cbor:"9,keyasint,omitempty"`  // for ActAdopt and ActDelete: the object's location in the device
	Name string    `cbor:"10,keyasint,omitempty"` // for ActAdopt: the key, as NAME or NAME@VERSION
}

// Encode returns the bytes that the operator signs.
func (s *DeviceStatement) Encode() ([]byte, error) { return marshalCanonical(s) }

// VerifyDeviceStatement verifies that an operator in set has signed the encoded statement, and
// returns the decoded statement. A node calls it with the operator set that it has pinned. The
// caller must still check that the statement is meant for its node, device and incarnation, and that
// it has neither expired nor been used before.
//
// One operator's signature suffices, even if ceremonies require more, because a statement can do only
// limited harm. It releases no share, and erases at most the content of one device. A provision can load
// that content again, except for quarantined objects. Under dual control, the node additionally requires
// an approved ceremony before it erases anything (see [DeviceStatement.Permit]).
func VerifyDeviceStatement(set OperatorSet, encoded []byte, approval Approval) (*DeviceStatement, error) {
	operator, ok := set.Find(approval.Operator)
	if !ok {
		return nil, refuse(NotAllowed,
			"the device request must be signed by an operator, and %v is not an operator: "+
				"specify an operator's key with --key", approval.Operator)
	}
	var s DeviceStatement
	signed := Signed{Statement: encoded, Signature: approval.Signature}
	if err := signed.verifyAndDecode(DomainDevice, operator.Public, &s); err != nil {
		return nil, err
	}

	hasName, needsName := s.Name != "", s.Act == ActAdopt
	switch {
	case s.Cluster != set.Cluster:
		return nil, refuse(Conflict,
			"the operator signed the device request for another cluster: "+
				"check that your cluster file is for this cluster")
	case s.Act != ActWipe && s.Act != ActAdopt && s.Act != ActDelete:
		return nil, refuse(BadRequest, "invalid device request: the action must be %s, %s or %s",
			ActWipe, ActAdopt, ActDelete)
	case hasName != needsName || (s.Act == ActWipe && s.Slot != 0):
		return nil, refuse(BadRequest,
			"invalid device request: adopt requires a key name; other actions do not accept one; "+
				"wipe does not accept a slot")
	}
	return &s, nil
}
