package restore

import (
	"encoding/json"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/knownclients"
)

// Each node records the clients and the devices outside its log. If the logs are lost and no node has written a backup
// since, only these records show what was revoked after the base.

// addKnownClients passes to a merge the removals and restrictions that r has recorded after base.
func (c *collector) addKnownClients(options *fsm.MergeOptions, base *fsm.View, r *response) {
	var known knownclients.Record
	if err := json.Unmarshal(r.Report.KnownClients, &known); err != nil {
		if r.log == nil && base.Count(fsm.TableClients) > 0 {
			c.warn(labelEvidence, "%s cannot tell which clients were removed after the base", r.Name)
		}
		return
	}
	changes := known.ChangesSince(base)
	for _, client := range changes.Removed {
		options.RemovedClients = append(options.RemovedClients, client.Fingerprint)
	}
	options.RemovedClients = append(options.RemovedClients, changes.AddedAndRemoved...)
	options.ClientRows = append(options.ClientRows, changes.Rows...)
	for _, warning := range changes.Warnings {
		c.warn(labelEvidence, "according to %s, %s", r.Name, warning)
	}
}

// addKnownDevices passes to a merge the devices that r has recorded, and that base does not account for.
func (c *collector) addKnownDevices(options *fsm.MergeOptions, base *fsm.View, r *response) {
	if r.Report.KnownDevices == nil {
		return // a node writes the file only once a device has the DKEK
	}
	known, err := fsm.ParseKnownDevices(r.Report.KnownDevices)
	if err != nil {
		c.warn(labelEvidence, "%s cannot tell which devices were removed or stolen after the base", r.Name)
		return
	}
	for _, device := range known.MissingAfterRestore(base, nil /* a lost member's device is always listed */) {
		if device.Index == 0 { // a member was still using it
			device.Index, device.Time = known.Index, base.Time()
		}
		options.Devices = append(options.Devices, device)
	}
}
