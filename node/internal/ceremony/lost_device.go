package ceremony

import (
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// refuseLostDevices returns an error if a ceremony would give a DKEK to a device that is recorded as lost, unless its
// reason declares that record false. The opener calls it, and each holder calls it again before it releases a share:
// the loss may be recorded after the opening, and the opener may run a release without this check. A recipient reports
// its own serial, so this prevents mistakes, but does not stop a compromised member that reports another serial.
func refuseLostDevices(view *fsm.View, o *fsm.CeremonyRequest) error {
	lost, reason := safety.LostDevicesIn(view), o.Reason
	if lost == nil || (o.Import != nil && o.Source == (fsm.SharingRef{})) { // such an import releases no shares
		return nil
	}
	if o.Cites != nil {
		reason = "" // the operators have signed only the cited provision
	}
	check := func(node dkek.NodeID, serial string) error {
		if serial == fsm.NoDevice || serial == inMemorySerial { // placeholders, which no thief can have
			return nil
		}
		name := local.MemberName(view, node)
		if err := lost.Check(name, serial, reason); err != nil {
			return &fsm.Error{Code: fsm.WrongState, Message: err.Error() + ": " + safety.LostDeviceRemedy(name, serial)}
		}
		return nil
	}
	for _, signed := range o.Recipients { // each names the node's own device or its scratch device
		var entry fsm.RecipientStatement
		if err := signed.DecodeUnverified(&entry); err != nil {
			return err
		}
		if err := check(entry.Node.Node, entry.DeviceSerial); err != nil {
			return err
		}
	}
	if o.Plan == nil || !o.Plan.IsRekey() {
		return nil
	}
	// A rekey cannot be undone after this step, and it cannot finish until every member's device has the new DKEK.
	for _, m := range local.SortedMembers(view) {
		if m.Device == nil {
			continue
		}
		if err := check(m.ID, m.Device.Serial); err != nil {
			return err
		}
	}
	return nil
}
