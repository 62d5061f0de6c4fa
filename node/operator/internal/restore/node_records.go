package restore

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/knownclients"
)

// Each node records the clients, the devices and the members outside its log. If the logs are lost and no node has
// written a backup since, only these records show what was revoked after the base.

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

// checkMemberLists returns an error if a responding member was removed after all the states that count, unless the
// options reinstate it. An outdated cluster file still lists such a member, which would get a share of the DKEK again.
// The lists are not signed, so they only stop the restore, and give up no member by themselves.
//
// It returns the names in [Options.Reinstate] that it has not used.
func (c *collector) checkMemberLists() (unused []string, err error) {
	unused = slices.Clone(c.options.Reinstate)
	for _, r := range c.responses {
		other := c.findLaterMemberList(r)
		if other == nil || slices.Contains(other.Report.Members, r.ID) {
			other = c.findRecordedRemoval(r.ID)
		}
		if other == nil || c.isRequested(r.Endpoint) {
			continue
		}
		if slices.Contains(c.options.Reinstate, r.Name) {
			c.warn(labelEvidence, "%s is reinstated, although the saved member list of %s omits it", r.Name, other.Name)
			unused = slices.DeleteFunc(unused, func(name string) bool { return name == r.Name })
		} else if !c.isRemoved(r) {
			return nil, hints.Wrap(
				fmt.Sprintf("if you removed %s, stop it; otherwise add --reinstate %[1]s", r.Name),
				fmt.Errorf("%s responds, but the saved member list of %s is newer than the evidence and omits it",
					r.Name, other.Name))
		}
	}
	return unused, nil
}

// findLaterMemberList returns the response, other than subject, that has the newest member list. It returns nil unless
// that list is later than all the states that count.
func (c *collector) findLaterMemberList(subject *response) (newest *response) {
	var reached Position
	for _, s := range c.countingSources() {
		reached = laterOf(reached, s.head.Position)
	}
	latest := reached
	for _, r := range c.responses {
		// Without the node's record of its incarnation, assume that its list is of the latest one.
		saved := Position{cmp.Or(r.Report.Recorded.Incarnation, reached.Incarnation), r.Report.MembersIndex}
		hasUsableList := len(r.Report.Members) > 0 && r != subject && !c.isRemoved(r)
		if hasUsableList && laterOf(latest, saved) != latest {
			latest, newest = saved, r
		}
	}
	return newest
}

// findRecordedRemoval returns a response whose file known-removals lists the member with the given ID, or nil.
func (c *collector) findRecordedRemoval(id string) *response {
	for _, r := range c.responses {
		if slices.Contains(r.Report.KnownRemovals, id) && !c.isRemoved(r) {
			return r
		}
	}
	return nil
}

// isRemoved reports whether a state that counts has removed the sender of r.
func (c *collector) isRemoved(r *response) bool {
	return slices.ContainsFunc(c.countingSources(), func(s *source) bool { return s.removed[r.ID] })
}
