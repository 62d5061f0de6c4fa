package ceremony

import (
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// refuseLostDevices returns an error if request would load the DKEK into a device that an operator has
// recorded as lost, and that a thief may therefore have had.
//
// Such a record can be false. The approvers override it by signing a request that lists the device in NotLost.
//
// The node that opens the ceremony calls refuseLostDevices. Each holder calls it again before it
// releases a share to a recipient, because the loss may be recorded after the opening.
//
// Each member reports its own device's serial number. The check therefore prevents mistakes, but
// does not stop a compromised member that reports a false one.
func refuseLostDevices(view *fsm.View, request *fsm.CeremonyRequest) error {
	lost := safety.LostDevicesFromView(view)
	if lost == nil {
		return nil
	}
	if request.Import != nil && request.Source == (fsm.SharingRef{}) {
		return nil // a key import that needs no shares, because a software device wraps the keys itself
	}

	checkDevice := func(node dkek.NodeID, serial string) error {
		if serial == fsm.NoDevice || serial == inMemorySerial {
			return nil // a placeholder, not a device that could be stolen
		}
		name := local.MemberName(view, node)
		if err := lost.Check(name, serial, request.NotLostSerials()); err != nil {
			return &fsm.Error{
				Code:    fsm.WrongState,
				Message: err.Error() + ": " + safety.LostDeviceRemedy(name, serial),
			}
		}
		return nil
	}

	// The recipients are the nodes that receive shares. Each states which device it will load them into, if
	// any: its own device or its scratch device.
	for _, signed := range request.Recipients {
		var recipient fsm.RecipientStatement
		if err := signed.DecodeUnverified(&recipient); err != nil {
			return err
		}
		if err := checkDevice(recipient.Node.Node, recipient.DeviceSerial); err != nil {
			return err
		}
	}
	if request.Plan == nil || !request.Plan.IsRekey() {
		return nil
	}

	// This ceremony starts a rekey. That cannot be undone, and it goes on to load the new DKEK into
	// the members' own devices, so check all of those devices now.
	for _, member := range local.SortedMembers(view) {
		if member.Device == nil {
			continue
		}
		if err := checkDevice(member.ID, member.Device.Serial); err != nil {
			return err
		}
	}
	return nil
}
