package simulation_test

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// retireDevice lets a device die, finds it in the status, and says what became of it.
func (w *world) retireDevice() {
	w.settle()
	c, m, lost := w.operator(), pick(w, w.members), w.oneIn(2)
	before := w.status(c)
	at := slices.IndexFunc(before.Devices, func(d api.Device) bool { return d.Name == m.Name && d.KCV != "" })
	need(at >= 0 && !w.recovered) // repair could not fill the next one
	serial, index := before.Devices[at].Serial, w.newestView().Index()
	row, _ := m.rowIn(w.newestView())
	// A refill that has not succeeded may still have sent it the shares of the new DKEK.
	refilled := slices.ContainsFunc(slices.Collect(w.newestView().Ceremonies()), func(c *fsm.Ceremony) bool {
		return c.Kind == fsm.CeremonyProvision && c.Approved != 0 && c.Outcome != fsm.OutcomeSuccess &&
			slices.Contains(c.Recipients, row.ID)
	})
	w.fault("the device of %v is replaced, and the former one is retired (lost: %v)", m, lost)
	w.loseDevice(m)
	w.insisting = true
	var entry api.FormerDevice
	listed := func(want func(warned bool) bool) {
		statusHolds.eventually(func() string {
			status := w.status(c)
			entry = formerDevice(status.DKEK, serial)
			if !want(slices.Contains(status.Topics, api.TopicFormerDevice)) {
				return fmt.Sprintf("of device %s, which had %s at index %d, status has %+v and warns of %v",
					serial, before.Devices[at].KCV, index, entry, status.Topics)
			}
			return ""
		})
	}
	listed(func(warned bool) bool {
		// A node that has just started shows its last snapshot, in which a restore may have listed the device.
		isKnownLost := entry.Lost != "" // its theft was reported while it was in use, and has a warning of its own
		return (warned || isKnownLost) && entry.Index > index && entry.Open == 1 &&
			(cmp.Or(entry.ReportedKCV, entry.KCV) == before.Devices[at].KCV || refilled && entry.KCV == before.DKEK.KCV)
	})
	if entry.Lost == "" { // keeping a device does not end the warning of its DKEK, and it can still be retired
		keep := api.RetireRequest{Serial: serial, Index: entry.Index, Kept: true, Reason: "simulated"}
		if w.ask(c, api.DeviceRetire, keep, nil) == nil {
			listed(func(warned bool) bool {
				return entry.Open == 1 && entry.Kept != "" && (warned || entry.KCV != w.status(c).DKEK.KCV)
			})
		}
	}
	w.ask(c, api.DeviceRetire, api.RetireRequest{Serial: serial, Index: entry.Index, Lost: lost, Reason: "simulated"}, nil)
	wasLost := formerDevice(before.DKEK, serial).Lost != "" // while the member still used it; such a record stays
	listed(func(bool) bool { return entry.Open == 0 && (entry.Lost != "") == (lost || wasLost) })
	w.say("%v records that device as lost, whatever was said before", c)
	again := api.RetireRequest{Serial: serial, KCV: before.Devices[at].KCV, Lost: true, Reason: "simulated"}
	need(w.ask(c, api.DeviceRetire, again, nil) == nil)
	listed(func(bool) bool { return entry.Open == 0 && entry.Lost != "" })
}

// formerDevice returns the entry of a device that has left. It is zero if there is none.
func formerDevice(d api.DKEK, serial string) api.FormerDevice {
	for _, entry := range d.FormerDevices {
		if entry.Serial == serial {
			return entry
		}
	}
	return api.FormerDevice{}
}

// notLost returns the serial numbers with which the operators let the members' devices get the DKEK, although some are
// recorded as lost. stolen.md: the nodes refuse that otherwise. The list requires the newest command version, so the
// operators first finish the upgrade.
func (w *world) notLost() (serials []string) {
	for _, m := range w.withLostDevices() {
		row, _ := m.rowIn(w.newestView())
		serials = append(serials, row.Device.Serial)
	}
	if serials == nil || w.enabledVersion() == fsm.CommandVersion {
		return serials
	}
	for _, m := range those(w.members, func(m *member) bool { return m.old }) {
		w.fault("  %v is upgraded", m)
		w.upgrade(m)
	}
	allEnds.eventually(func() string {
		if _, err := w.running()[0].Client().ClusterUpgrade(w.ctx(), api.UpgradeRequest{}); err != nil {
			return err.Error()
		}
		return ""
	})
	w.enabled = true
	return serials
}

// mayHaveQuarantine reports whether a device can hold a key that the state does not have.
func (w *world) mayHaveQuarantine() bool { return w.newestView().Incarnation() > 1 }

// withLostDevices returns the members whose devices are recorded as lost, as after a restore.
func (w *world) withLostDevices() []*member {
	now := w.newestView()
	return those(w.members, func(m *member) bool {
		row, ok := m.rowIn(now)
		return ok && row.Device != nil && slices.ContainsFunc(slices.Collect(now.FormerDevices()), func(d *fsm.FormerDevice) bool {
			return d.Lost != "" && d.Serial == row.Device.Serial
		})
	})
}
