package fsm

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// This file merges the records of who has access to the cluster or to its DKEK: clients, members, devices, and the
// files of escrows and exports.

// mergeClients removes or narrows the base's clients according to the evidence. It adds no client.
func (m *merger) mergeClients() {
	for _, state := range m.evidence {
		removals := state.RemovedClients()
		recorded := make(map[string]bool, len(removals))
		for _, removal := range removals {
			recorded[removal.primaryKey()] = true
		}
		// Records of removals can be evicted. A successor of the base once had all its clients, so there a client's
		// absence is enough. In a diverged state, it may mean that the client was added only to the base.
		isSuccessor := state.Contains(m.before)

		for client := range m.Clients() {
			if later, ok := state.Client(client.Fingerprint); ok {
				m.narrowClient(client, later, state)
			} else if isSuccessor || recorded[client.primaryKey()] {
				m.removeMergedClient(client, "it was removed in another state", state)
			}
		}
		for client := range state.Clients() {
			if _, ok := m.before.Client(client.Fingerprint); !ok {
				m.report(MergeEffect{Kind: MergeClientOmitted, Name: client.Name}, state)
			}
		}
		m.mergeClientRemovals(removals)
	}
}

// mergeNodeRecords applies the clients and devices in the options. It sorts them, since their order affects the result.
func (m *merger) mergeNodeRecords() *Error {
	compareFingerprints := func(a, b dkek.Fingerprint) int { return bytes.Compare(a[:], b[:]) }
	for _, fingerprint := range slices.SortedFunc(slices.Values(m.options.RemovedClients), compareFingerprints) {
		if client, ok := m.Client(fingerprint); ok {
			m.removeMergedClient(client, "a node has recorded its removal", nil)
		} else {
			m.mergeClientRemovals([]*RemovedClient{{Fingerprint: fingerprint, Index: m.logIndex}})
		}
	}
	for _, row := range slices.SortedFunc(slices.Values(m.options.ClientRows), bytes.Compare) {
		var later Client
		if err := unmarshalCanonical(row, &later); err != nil {
			continue
		}
		if client, ok := m.Client(later.Fingerprint); ok {
			m.narrowClient(client, &later, nil)
		}
	}
	isInvalid := func(d FormerDevice) bool { return d.validate() != nil }
	devices := slices.DeleteFunc(slices.Clone(m.options.Devices), isInvalid)
	slices.SortFunc(devices, func(a, b FormerDevice) int {
		encodedA, _ := marshalCanonical(a) // encoding this type cannot fail
		encodedB, _ := marshalCanonical(b)
		return cmp.Or(cmp.Compare(b.Index, a.Index), bytes.Compare(encodedA, encodedB)) // the latest record first
	})
	return m.listDevices(devices, nil)
}

// mergeClientRemovals records the removals of clients that the result does not have, so that their credentials are
// recognised if somebody adds them again.
func (m *merger) mergeClientRemovals(removals []*RemovedClient) {
	for _, removal := range removals {
		_, isClient := m.Client(removal.Fingerprint)
		_, isRecorded := getRow[*RemovedClient](&m.View, TableRemovedClients, removal.primaryKey())
		if !isClient && !isRecorded {
			record := *removal
			record.Index = min(removal.Index, m.logIndex)
			m.recordRemovedClient(&record)
		}
	}
}

func (m *merger) removeMergedClient(client *Client, reason string, source *View) {
	if m.reportRestriction(MergeEffect{Kind: MergeClientRemoved, Name: client.Name, Detail: reason}, source) {
		m.removeClient(client, reason)
	}
}

// narrowClient reduces the access of client to what later, its row in source, also allows.
func (m *merger) narrowClient(client, later *Client, source *View) {
	narrowed, err := client.intersectedWith(&m.View, later)
	if err != nil {
		m.removeMergedClient(client, err.Message, source)
		return
	}
	if narrowed == client {
		return
	}
	detail := describeAttrChanges(client.auditAttrs(), narrowed.auditAttrs())
	if m.reportRestriction(MergeEffect{Kind: MergeClientNarrowed, Name: client.Name, Detail: detail}, source) {
		m.putRow(narrowed)
		previousAttrs := append(client.permissionAttrs(), client.Login.auditAttrs()...).withFormerPrefix()
		m.audit("client set", client.Name, "it was changed in another state", narrowed.auditAttrs(), previousAttrs)
	}
}

// intersectedWith is like [Client.narrowedTo], but never gives c new access. It retains only the issuer keys that both
// rows have, and returns an error if there are none, or if no list of limits is as strict as those of both rows.
func (c *Client) intersectedWith(v *View, other *Client) (*Client, *Error) {
	later := *other
	if c.Login != nil && later.Login != nil && !c.Login.hasSameIssuerKeys(later.Login) {
		commonKeys := slices.DeleteFunc(slices.Clone(c.Login.Keys), func(key []byte) bool {
			return !slices.ContainsFunc(other.Login.Keys, func(k []byte) bool { return bytes.Equal(k, key) })
		})
		if len(commonKeys) == 0 {
			return nil, refuse(Conflict, "its issuer keys were replaced in another state")
		}
		later.Login = later.Login.With(&LoginChange{Keys: commonKeys})
	}
	narrowed, err := c.narrowedTo(v, &later)
	if err != nil {
		return nil, err
	}
	if !limitsAtLeastAsStrict(narrowed.Limits, c.Limits) || !limitsAtLeastAsStrict(narrowed.Limits, later.Limits) {
		return nil, refuse(Conflict, "its limits cannot be combined with those in another state")
	}
	return narrowed, nil
}

// mergeRemovedMembers removes the members that state has removed, and records its other removals.
func (m *merger) mergeRemovedMembers(state *View) {
	for removed := range state.RemovedMembers() {
		if _, isRecorded := m.Removed(removed.ID); isRecorded {
			continue
		}
		effect := MergeEffect{Kind: MergeMemberRemoved, Name: removed.Name, Detail: removed.Reason}
		member, isMember := m.Member(removed.ID)
		if isMember {
			effect.Name = member.Name // the review must not show a name that the evidence has invented
		}
		if !m.reportRestriction(effect, state) {
			continue
		}
		if isMember {
			m.removeMember(member, removed.Reason)
			m.audit("member remove", member.Name, removed.Reason, member.auditAttrs().with("reason", removed.Reason))
			continue
		}
		record := *removed
		record.Index = min(removed.Index, m.logIndex)
		m.putRow(&record)
		m.trimTable(TableRemoved, bySecondaryKey, MaxRemovedMembers, nil /* canRemove */)
	}
}

// mergeDevices lists the devices that may have a DKEK according to state, unless the result already tracks them.
func (m *merger) mergeDevices(state *View) *Error {
	var devices []FormerDevice
	for former := range state.FormerDevices() {
		device := *former
		device.KCV = former.Exposure(state).KCV
		devices = append(devices, device)
	}
	for member := range state.Members() {
		if d := member.Device; d != nil && state.isClusterDKEK(d.KCV) {
			devices = append(devices, FormerDevice{
				Serial: d.Serial, Kind: d.Kind, Node: member.ID, Name: member.Name, KCV: d.KCV,
				Index: state.Index(), Time: state.Time(), OnlyCopies: d.OnlyCopies,
			})
		}
	}
	return m.listDevices(devices, state)
}

// listDevices adds those of devices that the result does not track yet. source is the state that has them, or nil.
func (m *merger) listDevices(devices []FormerDevice, source *View) *Error {
	for _, device := range devices {
		m.settleLaterDKEK(&device, source)
		if m.tracksDevice(&device) {
			continue
		}
		// A low index would claim that the device left before a rekey of the base.
		device.Index = max(device.Index, m.logIndex)
		if err := m.mergeFormerDevice(device); err != nil {
			return err
		}
		effect := MergeEffect{Kind: MergeDeviceListed, Name: device.Serial, Detail: cmp.Or(device.Lost, device.Name)}
		if device.Lost != "" {
			effect.Kind = MergeDeviceLost
		}
		m.report(effect, source)
	}
	return nil
}

// settleLaterDKEK gives device and its row in the result the same DKEK, if either has one with which the restore
// continues and which is later than the base. [View.dkekRank] would take such a DKEK for the oldest, so that a stolen
// device would seem to have left before the rekey.
func (m *merger) settleLaterDKEK(device *FormerDevice, source *View) {
	laterRank := func(kcv dkek.KCV) int {
		if i := slices.Index(m.dkeks, kcv); i >= 0 && m.dkekRank(kcv) == dkekRankOther {
			return len(m.dkeks) - i // the current DKEK is first
		}
		return 0
	}
	switch listed, ok := m.formerDevice(device.Serial); {
	case !ok:
	case laterRank(device.KCV) > laterRank(listed.KCV):
		updated := *listed
		updated.KCV = device.KCV
		m.putRow(&updated)
		m.report(MergeEffect{Kind: MergeDeviceListed, Name: device.Serial, Detail: device.Name}, source)
	case laterRank(listed.KCV) > 0:
		device.KCV = listed.KCV
	}
}

// tracksDevice reports whether v already shows the risk that d describes.
func (v *View) tracksDevice(d *FormerDevice) bool {
	if listed, ok := v.formerDevice(d.Serial); ok {
		addsLoss := d.Lost != "" && listed.Lost == ""
		addsDevices := d.Serial == overflowSerial && d.Open > listed.Open
		return !addsLoss && !addsDevices && v.dkekRank(d.KCV) <= v.dkekRank(listed.KCV)
	}
	for member := range v.Members() {
		if member.Device != nil && member.Device.Serial == d.Serial && v.isClusterDKEK(member.Device.KCV) {
			return d.Lost == ""
		}
	}
	return false
}

// mergeDKEKFiles copies the ceremonies of state that may have written shares of a DKEK to files, unless the result
// already shows as much of their progress.
func (m *merger) mergeDKEKFiles(state *View) {
	for ceremony := range state.CeremoniesExceptKeyUses() {
		existing, exists := m.Ceremony(ceremony.ID)
		if !ceremony.mayHaveWrittenFiles() || (exists && !ceremony.hasMoreFilesThan(existing)) {
			continue
		}
		copied := *ceremony
		if exists {
			copied.Opened = existing.Opened
		} else {
			copied.Opened = m.unusedCeremonyIndex(ceremony.Opened)
		}
		m.putRow(&copied)
		m.report(MergeEffect{Kind: MergeFilesRecorded, Name: copied.ID.String(), Detail: string(copied.Kind)}, state)
	}
}

// hasMoreFilesThan reports whether c is further advanced than other, a row of the same escrow or export.
func (c *Ceremony) hasMoreFilesThan(other *Ceremony) bool {
	if other.Outcome == OutcomeSuccess {
		return false
	}
	return c.Outcome == OutcomeSuccess || !other.mayHaveWrittenFiles() || len(c.Files) > len(other.Files)
}

// unusedCeremonyIndex returns a value for [Ceremony.Opened], which is a secondary key and must be unique. It is the
// highest free index that exceeds neither wanted nor the base's log index, which no future ceremony can get.
func (m *merger) unusedCeremonyIndex(wanted uint64) uint64 {
	for index := min(wanted, m.logIndex); ; index-- {
		if _, taken := m.tables.find(TableCeremonies, bySecondaryKey, uint64Key(index)); !taken {
			return index
		}
	}
}
