package missing

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
)

// compareMembers reports the members that src has removed.
func (c *comparison) compareMembers(src source) {
	for member := range c.state.View.Members() {
		if _, wasRemoved := src.view.Removed(member.ID); wasRemoved {
			c.addRemovedMember(src, member)
		}
	}
}

// keepsMember reports whether member is still one after the procedure.
func (c *comparison) keepsMember(member *fsm.Member) bool {
	return !c.state.Rebuild && !slices.Contains(c.state.Lost, member.ID)
}

// addRemovedMember reports the removal of member, unless the procedure removes the member anyway. It only suggests the
// command, because the member may now have a share or a copy of a key that the cluster needs.
func (c *comparison) addRemovedMember(src source, member *fsm.Member) {
	if c.keepsMember(member) {
		c.addChange(Access, "member "+member.ID.String(), src,
			fmt.Sprintf("%s is a member, but was removed %v; once the cluster can do without it, run %s",
				member.Name, src, command("cluster remove", []string{member.Name})))
	}
}

// compareJoinTokens reports the join tokens that were used or revoked in src.
func (c *comparison) compareJoinTokens(src source) {
	if !src.isLater || c.state.Restore || c.state.Rebuild {
		return
	}
	for token := range c.state.View.Tokens() {
		if _, remains := src.view.Token(token.Fingerprint); remains || token.Expires <= src.view.Now(time.Now()) {
			continue
		}
		c.addChange(Access, "join token "+token.Fingerprint.String(), src,
			fmt.Sprintf("join token %.8s is valid, but was used or revoked %v", token.Fingerprint, src),
			command("cluster token remove", []string{token.Fingerprint.String()}))
	}
}

// compareDevices reports the devices that only src records as lost.
func (c *comparison) compareDevices(src source) {
	recordedAsLost := map[string]bool{}
	for device := range c.state.View.FormerDevices() {
		recordedAsLost[device.Serial] = device.Lost != ""
	}
	for row := range src.view.FormerDevices() {
		if row.Lost != "" && !recordedAsLost[row.Serial] {
			device := *row
			device.KCV = row.Exposure(src.view).KCV
			c.addDevice(src, device)
		}
	}
}

// addDevice reports that the state does not record the loss of device or, if it is not lost, that it has a DKEK.
func (c *comparison) addDevice(src source, device fsm.FormerDevice) {
	// An entry without a serial number stands for the devices that did not fit into the state's list.
	serial := cmp.Or(device.Serial, hints.UnlistedDevices)
	kcv := c.recordableKCV(device.KCV)
	recordLoss := func(reason string) string {
		return command("device retire", []string{serial},
			"--lost", flag("--kcv", kcv.String()), flag("--reason", reason))
	}
	if device.Lost == "" {
		c.addChange(Access, "device "+serial, src,
			fmt.Sprintf("device %s is not recorded, but has received the DKEK %v %v. "+
				"If somebody else may have the device, record that afterwards: %s",
				serial, device.KCV, src, recordLoss("TEXT")))
		return
	}
	text := fmt.Sprintf("device %s is not recorded as lost, but was lost with the DKEK %v (%s) %v",
		serial, device.KCV, device.Lost, src)
	commands := []string{recordLoss(device.Lost)}
	for member := range c.state.View.Members() {
		if c.keepsMember(member) && member.Device != nil && member.Device.Serial == serial {
			text, commands = text+suggest("once "+member.Name+" no longer has it", commands...), nil
		}
	}
	c.addChange(Access, "lost device "+serial, src, text, commands...)
}

// recordableKCV returns the check value with which to record the loss of a device that has the DKEK kcv. The cluster
// accepts only its current and its former DKEK, so any other is replaced by the current one, which is the worst case.
func (c *comparison) recordableKCV(kcv dkek.KCV) dkek.KCV {
	isFormer := c.state.View.IsFormer(kcv)
	if c.state.KCV != c.cluster.Proven.KCV { // the procedure carries a later rekey over
		isFormer = kcv == c.cluster.Proven.KCV
	}
	if isFormer && !c.state.Rebuild { // a rebuilt cluster has no former DKEK
		return kcv
	}
	return c.state.KCV
}
