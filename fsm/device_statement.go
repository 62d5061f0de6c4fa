package fsm

import "github.com/keycustodian/keycustodian/dkek"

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
