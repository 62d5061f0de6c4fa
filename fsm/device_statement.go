package fsm

import "github.com/keycustodian/keycustodian/dkek"

// DeviceAct is what an operator orders one node to do to its own device.
type DeviceAct string

const (
	ActWipe   DeviceAct = "wipe"   // erase the device
	ActAdopt  DeviceAct = "adopt"  // make an object that is quarantined a key
	ActDelete DeviceAct = "delete" // delete an object that is quarantined
)

// DeviceStatement is an operator's order to one node about its own device, signed
// under [DomainDevice]. It is never in the log: the node trusts neither the leader
// nor the members that pass it on. It counts once.
type DeviceStatement struct {
	Cluster      dkek.ClusterID `cbor:"1,keyasint"`
	Incarnation  uint64         `cbor:"2,keyasint"`
	Request      RequestID      `cbor:"3,keyasint"` // drawn by the operator: a used one is refused
	Expires      int64          `cbor:"4,keyasint"` // Unix milliseconds, at most MaxDeviceCommandTTL ahead
	Node         dkek.NodeID    `cbor:"5,keyasint"`
	DeviceKind   string         `cbor:"6,keyasint"`
	DeviceSerial string         `cbor:"7,keyasint"`
	Act          DeviceAct      `cbor:"8,keyasint"`
	Slot         uint32         `cbor:"9,keyasint,omitempty"`  // of the object that is quarantined
	Name         string         `cbor:"10,keyasint,omitempty"` // that it is adopted as: NAME or NAME@VERSION
}

// Encode returns the bytes that the operator signs.
func (s *DeviceStatement) Encode() ([]byte, error) { return marshalCanonical(s) }

// VerifyDeviceStatement checks that an operator of a set signed a statement, given in the exact bytes
// that were signed, and returns the statement. A node calls this with its own pinned set. One
// operator is enough, however many a ceremony takes: the order moves no share, and it erases
// only this one device's content, which can be restored, except objects that were quarantined.
// Under dual control the node also demands a ceremony: see [DeviceStatement.Permit].
func VerifyDeviceStatement(set OperatorSet, statement []byte, by Approval) (*DeviceStatement, error) {
	operator, ok := set.Find(by.Operator)
	if !ok {
		return nil, refuse(NotAllowed, "only an operator may order this, and %v is not an operator", by.Operator)
	}
	var s DeviceStatement
	if err := (Signed{Statement: statement, Signature: by.Signature}).verifyAndDecode(DomainDevice, operator.Public, &s); err != nil {
		return nil, err
	}
	switch {
	case s.Cluster != set.Cluster:
		return nil, refuse(Conflict, "the operator's order is for another cluster")
	case s.Act != ActWipe && s.Act != ActAdopt && s.Act != ActDelete:
		return nil, refuse(BadRequest, "device: want %s, %s or %s", ActWipe, ActAdopt, ActDelete)
	case (s.Name != "") != (s.Act == ActAdopt) || s.Slot != 0 && s.Act == ActWipe:
		return nil, refuse(BadRequest, "device: an object is adopted under a name; a wipe names no slot")
	}
	return &s, nil
}
