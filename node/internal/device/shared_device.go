package device

import (
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A device belongs to one member. With a network HSM, two members on different machines can name
// the same partition. If one of them initialises it, the other loses what is in it.

// membersWithDevice returns the members that have a device, by their last report. A member that reports it
// as gone does not count: the device may have been moved.
func membersWithDevice(view *fsm.View, kind, serial string) (members []*fsm.Member) {
	if strings.Trim(serial, "0") == "" {
		return nil // some modules give this serial number to every token
	}
	for _, m := range local.SortedMembers(view) {
		if m.Device != nil && m.Device.State != StateGone && m.Device.Kind == kind && m.Device.Serial == serial {
			members = append(members, m)
		}
	}
	return members
}

// CheckNotShared returns an error if another member has the device of member id too, which must then not
// be initialised. The member replaced does not count: the ceremony states that it has lost the
// device.
func CheckNotShared(view *fsm.View, id, replaced dkek.NodeID, kind, serial string) *fsm.Error {
	for _, m := range membersWithDevice(view, kind, serial) {
		if m.ID == id || m.ID == replaced {
			continue
		}
		name, hint := local.MemberName(view, id), "nodectl cluster remove "+m.Name
		if _, ok := view.ProvenSharing(); ok {
			hint = fmt.Sprintf("nodectl device replace --node %s --replaces %s --reason TEXT, or %s", name, m.Name, hint)
		}
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
			"the device %s %s of %s is that of %s too, which would lose what is in it: "+
				"give each member a device of its own, or a partition of its own in a network HSM; "+
				"if the device was moved, start %[4]s without it, or if %[4]s does not come back: %s", kind, serial, name, m.Name, hint)}
	}
	return nil
}

// CheckRecipientsNotShared returns an error if another member has the device of one of the recipients too.
func CheckRecipientsNotShared(view *fsm.View, recipients []dkek.NodeID, open *fsm.CeremonyRequest) error {
	for _, id := range recipients {
		m, ok := view.Member(id)
		if !ok || m.Device == nil || m.Device.State == StateGone {
			continue
		}
		if shared := CheckNotShared(view, id, ReplacedMember(open), m.Device.Kind, m.Device.Serial); shared != nil {
			return shared
		}
	}
	return nil
}

// ReplacedMember returns the member that the recipient of a provision replaces; zero: none.
func ReplacedMember(open *fsm.CeremonyRequest) dkek.NodeID {
	if open.Successor == nil {
		return dkek.NodeID{}
	}
	return open.Successor.Replaced
}

// SharedDeviceWarnings names each device that more than one member has.
func SharedDeviceWarnings(view *fsm.View) (w []string) {
	for _, m := range local.SortedMembers(view) {
		if m.Device == nil {
			continue
		}
		if all := membersWithDevice(view, m.Device.Kind, m.Device.Serial); len(all) > 1 && all[0].ID == m.ID {
			var names []string
			for _, other := range all {
				names = append(names, other.Name)
			}
			w = append(w, fmt.Sprintf("%s have one and the same device, %s %s: "+
				"if one of them initialises it, the others lose what is in it, and a key in it has fewer copies than are counted. "+
				"Give each member a device of its own, or a partition of its own in a network HSM. "+
				"If the device was moved, start the node that had it without it, or if that node does not come back: nodectl cluster remove NODE",
				strings.Join(names, " and "), m.Device.Kind, m.Device.Serial))
		}
	}
	return w
}
