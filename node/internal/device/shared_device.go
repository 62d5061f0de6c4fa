package device

import (
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Each member of the cluster must have a device of its own. With a network HSM, however, two members
// on different machines can be configured with the same partition. If one of them initialises it,
// the other loses its keys. This file detects such shared devices by comparing the kinds and serial
// numbers that the members last reported to the replicated state.

// membersWithDevice returns the members that last reported the device with the given kind and serial
// number. It omits a member that reported the device as gone, since the device may have been moved.
// An empty or all-zero serial number matches no member.
func membersWithDevice(view *fsm.View, kind, serial string) (members []*fsm.Member) {
	if strings.Trim(serial, "0") == "" {
		return nil // some PKCS #11 modules give every token an empty or all-zero serial number
	}
	for _, m := range local.SortedMembers(view) {
		if m.Device == nil || m.Device.State == StateGone {
			continue
		}
		if m.Device.Kind == kind && m.Device.Serial == serial {
			members = append(members, m)
		}
	}
	return members
}

// CheckNotShared returns an error if a member other than owner has reported the device with the given
// kind and serial number. The device must then not be initialised.
//
// replaced, if not zero, is the member that owner replaces in a ceremony. That member's report is
// ignored, because the ceremony states that the member no longer has its device.
func CheckNotShared(view *fsm.View, owner, replaced dkek.NodeID, kind, serial string) *fsm.Error {
	for _, other := range membersWithDevice(view, kind, serial) {
		if other.ID == owner || other.ID == replaced {
			continue
		}
		ownerName := local.MemberName(view, owner)
		hint := "nodectl cluster remove " + other.Name
		// Replacing a member's device is an option only once the cluster has a DKEK.
		if _, hasDKEK := view.ProvenSharing(); hasDKEK {
			hint = fmt.Sprintf("nodectl device replace --node %s --replaces %s --reason TEXT, or %s",
				ownerName, other.Name, hint)
		}
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
			"the device %s %s of %s is that of %s too, which would lose what is in it: "+
				"give each member a device of its own, or a partition of its own in a network HSM; "+
				"if the device was moved, start %[4]s without it, or if %[4]s does not come back: %s",
			kind, serial, ownerName, other.Name, hint)}
	}
	return nil
}

// CheckRecipientsNotShared applies [CheckNotShared] to the device of each recipient of a ceremony,
// and returns the first error. It skips recipients that have reported no device, or one that is gone.
func CheckRecipientsNotShared(view *fsm.View, recipients []dkek.NodeID, request *fsm.CeremonyRequest) error {
	for _, id := range recipients {
		m, ok := view.Member(id)
		if !ok || m.Device == nil || m.Device.State == StateGone {
			continue
		}
		if err := CheckNotShared(view, id, ReplacedMember(request), m.Device.Kind, m.Device.Serial); err != nil {
			return err
		}
	}
	return nil
}

// ReplacedMember returns the member that the recipient of a provision ceremony replaces, or the zero
// ID if it replaces none.
func ReplacedMember(request *fsm.CeremonyRequest) dkek.NodeID {
	if request.Successor == nil {
		return dkek.NodeID{}
	}
	return request.Successor.Replaced
}

// SharedDeviceWarnings returns one warning for each device that several members have reported as theirs.
func SharedDeviceWarnings(view *fsm.View) (warnings []string) {
	for _, m := range local.SortedMembers(view) {
		if m.Device == nil {
			continue
		}
		sharers := membersWithDevice(view, m.Device.Kind, m.Device.Serial)
		// Warn only at the first of the members, so that each device appears once.
		if len(sharers) > 1 && sharers[0].ID == m.ID {
			var names []string
			for _, sharer := range sharers {
				names = append(names, sharer.Name)
			}
			warnings = append(warnings, fmt.Sprintf("members %s use the same device, %s %s: "+
				"initialising it on one member erases it for all of them, "+
				"and its keys have fewer copies than reported. %s",
				strings.Join(names, " and "), m.Device.Kind, m.Device.Serial, hints.For(cause.DeviceShared)))
		}
	}
	return warnings
}
