package safety

import (
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// A Projection predicts how the steps of a plan would change a cluster's status. Call one method for each step, such as
// [Projection.Join] or [Projection.Remove], and then read [Projection.Effects].
//
// The effects are the differences in the table of protections (see [Protections]), in which each row assesses one
// safeguard of the cluster. The methods update only the fields that the table needs, in a copy of the status. They
// clip or clone a slice before changing it, because the copy shares its slices with the original.
//
// Keys are tracked by class: an [api.KeyClass] is a group of key versions that the same devices can use.
//
// Simulating a step that the cluster has already completed changes nothing, except in Join, AddKey and AdoptKey.
type Projection struct {
	before, after api.Status
	provisioned   []string // IDs of the members whose devices are provisioned
	joined        []string // names of the nodes that join
	adoptWarnings []string // warnings about adopted keys that have only one eligible device
	dealsShares   bool     // whether the steps deal new shares
	removesMember bool     // whether the steps remove a member

	removedDevices []api.Device // the devices that leave the cluster with a DKEK
}

// NewProjection returns a projection that starts from st and has no steps yet.
func NewProjection(st api.Status) *Projection {
	p := &Projection{before: st, after: st}
	p.after.Members, p.after.KeyClasses = slices.Clone(st.Members), slices.Clone(st.KeyClasses)
	p.after.StoppedPlans = nil
	return p
}

// member returns a member of the projected cluster, or the zero value if there is none with that ID.
func (p *Projection) member(id string) api.Member {
	if i := slices.IndexFunc(p.after.Members, func(m api.Member) bool { return m.ID == id }); i >= 0 {
		return p.after.Members[i]
	}
	return api.Member{}
}

// IsHostNonvoter reports whether a host program's Raft group has the named server as a non-voter. The node that is
// embedded in that server then has no vote either. host is nil if the nodes have their own log.
func IsHostNonvoter(host *api.HostLog, name string) bool {
	return host != nil && slices.Contains(host.Servers, api.HostServer{Name: name, Voter: false})
}

// Join simulates adding a node, which must not be a member yet, as a voter unless [IsHostNonvoter] applies. If state
// does not list the key types that the node's device supports, they are copied from another device of the same kind.
func (p *Projection) Join(node api.Endpoint, deviceKind string, state api.SetupState) {
	st := &p.after
	d := api.Device{Node: node.ID, Name: node.Name, Kind: deviceKind, Types: state.Types, BlobKinds: state.BlobKinds}
	for _, other := range st.Devices {
		if d.Types == nil && other.Kind == d.Kind {
			d.Types, d.BlobKinds = other.Types, other.BlobKinds
		}
	}
	st.Devices = append(slices.Clip(st.Devices), d)
	p.joined = append(p.joined, node.Name)
	member := api.Member{ID: node.ID, Name: node.Name, Suffrage: "voter", Reachable: true, Settings: state.Settings}
	if IsHostNonvoter(cmp.Or(st.HostLog, state.HostLog), node.Name) {
		member.Suffrage = "nonvoter"
	}
	if state.MemberSettings != nil {
		member.SealSource, member.MemberSettings = state.MemberSettings.SealSource, state.MemberSettings
	}
	st.Members = append(st.Members, member)
	p.updateFaultTolerance()
}

// Provision simulates loading the DKEK, and the keys that it supports, into a member's device.
func (p *Projection) Provision(id string) {
	p.provisioned = append(p.provisioned, id)
	d := deviceOf(&p.after, id)
	// If the member is unresponsive or its device has a DKEK, the status already shows which keys the device serves.
	if d.Silent || d.KCV != "" || d.State == string(hsm.Ready) {
		return
	}
	for i, class := range p.after.KeyClasses {
		if canHold(d, class) {
			p.after.KeyClasses[i].Nodes = append(slices.Clip(class.Nodes), id)
		}
	}
}

// Wipe simulates erasing a member's device.
func (p *Projection) Wipe(id string) {
	for i, class := range p.after.KeyClasses {
		p.after.KeyClasses[i].Nodes = slices.DeleteFunc(slices.Clone(class.Nodes),
			func(n string) bool { return n == id })
	}
}

// Remove simulates removing a member, together with its device and its share.
func (p *Projection) Remove(id string) {
	st := &p.after
	// Losing a node that can release a share (Restore.Holders) costs one spare share. After Deal there is nothing to
	// subtract, because the new shares go only to members that stay.
	if !p.dealsShares && slices.Contains(st.Restore.Holders, p.member(id).Name) {
		st.CanLose.Shares = max(0, st.CanLose.Shares-1)
	}
	if d := deviceOf(st, id); d.KCV != "" && p.member(id).ID != "" {
		st.DKEK.FormerDevices = append(slices.Clip(st.DKEK.FormerDevices), api.FormerDevice{Name: d.Name, KCV: d.KCV})
		p.removedDevices = append(p.removedDevices, d)
	}
	st.Members = slices.DeleteFunc(st.Members, func(m api.Member) bool { return m.ID == id })

	// A quarantined key exists in devices but not in the cluster's state. Retain those that a remaining member holds.
	st.Quarantine = nil
	for _, g := range p.before.Quarantine {
		g.Nodes = slices.DeleteFunc(slices.Clone(g.Nodes), func(n string) bool { return p.member(n).ID == "" })
		if len(g.Nodes) > 0 {
			st.Quarantine = append(st.Quarantine, g)
		}
	}
	p.removesMember = true
	p.Wipe(id)
	p.updateFaultTolerance()
}

// Deal simulates dealing new shares. holders contains the IDs of members that no later step removes.
func (p *Projection) Deal(holders []string, threshold int) {
	d := &p.after.DKEK
	d.Holders, d.UnprovenHolders, d.Threshold = nil, nil, threshold
	for _, id := range holders {
		d.Holders = append(d.Holders, api.ShareHolder{Node: id, Name: p.member(id).Name})
	}
	p.after.CanLose.Shares, p.dealsShares = len(holders)-threshold, true
	p.updateFaultTolerance()
}

// updateFaultTolerance recomputes how many voters and nodes the projected cluster can lose.
func (p *Projection) updateFaultTolerance() {
	canLose := &p.after.CanLose
	voters, reachable := 0, 0
	for _, m := range p.after.Members {
		if m.Suffrage == "voter" {
			voters++
			if m.Reachable {
				reachable++
			}
		}
	}

	// Embedded nodes may use the Raft log of their host program. A voting server of that log increases the size of the
	// quorum even if it runs no node (WithoutCustodian).
	host := cmp.Or(p.after.HostLog, &api.HostLog{})
	for _, s := range host.Servers {
		if s.Voter && slices.Contains(host.WithoutCustodian, s.Name) && !slices.Contains(p.joined, s.Name) {
			voters++
		}
	}

	// With the nodes' own log, the count above always applies. With a host program's log, it applies only if the
	// steps are a plan, which deals shares. A single command does not change the host program's voters, so the reported
	// number remains valid.
	if p.after.HostLog == nil || p.dealsShares {
		canLose.Voters = max(0, reachable-(voters/2+1))
	}
	canLose.Nodes = min(canLose.Voters, canLose.Shares)
}

// Rekey simulates replacing the DKEK that has the given check value. Its files and devices then unwrap no current key.
func (p *Projection) Rekey(formerKCV string) {
	d := &p.after.DKEK
	d.Files = slices.DeleteFunc(slices.Clone(d.Files), func(f api.DKEKFiles) bool { return f.KCV == formerKCV })
	d.Rekey = nil
	if d.KCV == formerKCV {
		d.KCV, d.Origin, d.FilesIncomplete = "", "", false
	}
}

// Escrow simulates dealing escrow shares of the DKEK to people.
func (p *Projection) Escrow(people []api.EscrowPerson, threshold int) {
	d := &p.after.DKEK
	files := api.DKEKFiles{KCV: d.KCV, Threshold: threshold, Recipients: map[string]string{}}
	for _, person := range people {
		files.People = append(files.People, person.Name)
		files.Recipients[person.Name] = person.Recipient
	}
	d.Files = append(slices.Clip(d.Files), files)
	d.Escrow = &api.Escrow{Threshold: threshold, People: files.People}
	if len(people) == 1 {
		p.after.Operators = 1 // nobody else can create this escrow, and the status of a new cluster is empty
	}
}

// SetSpareOperators limits the number of operator keys that the cluster can lose to spare. It never raises the number.
func (p *Projection) SetSpareOperators(spare int) {
	p.after.CanLose.Operators = min(p.after.CanLose.Operators, spare)
}

// AddKey simulates creating a key version, which is not yet in any backup.
func (p *Projection) AddKey() {
	gap := *cmp.Or(p.after.BackupGap, &api.BackupGap{Since: p.after.Node.Time})
	gap.Versions++
	p.after.BackupGap = &gap
}

// AdoptKey simulates adopting a key of the given type, that is, importing it from a member's device into the cluster.
func (p *Projection) AdoptKey(id, keyType string) {
	p.AddKey()
	if text := SoleDeviceWarning(&p.after, id, keyType); text != "" && !slices.Contains(p.adoptWarnings, text) {
		p.adoptWarnings = append(p.adoptWarnings, text)
	}
}

// Backup simulates writing a backup.
func (p *Projection) Backup() { p.after.BackupGap = nil }

// AwaitsRewrap reports whether some keys are wrapped only under the former DKEK.
func (p *Projection) AwaitsRewrap() bool {
	return p.before.DKEK.Rekey != nil && p.before.DKEK.Rekey.NotRewrapped > 0
}

// An Effect is one consequence of the projected steps. Name identifies the affected row in the table of protections,
// and is empty if the effect concerns no row.
type Effect struct {
	Name api.ProtectionName
	Text string
	Bad  bool
}

// Effects returns the rows of the table of protections that the steps make worse, or to which they add a caveat.
// Steps that deal shares set up or repair a cluster, so for them it also returns the rows that remain bad or still
// have a caveat.
func (p *Projection) Effects() (effects []Effect) {
	for _, id := range p.provisioned {
		if text := describeUnsupportedKeys(&p.after, id); text != "" {
			effects = append(effects, Effect{Name: api.ProtectionKeyDevices, Text: text, Bad: true})
		}
	}
	for _, text := range p.adoptWarnings {
		effects = append(effects, Effect{Name: api.ProtectionKeyDevices, Text: text, Bad: true})
	}
	// Warn of quarantined keys whose last copy may be in the device of a removed member.
	if copies := p.DescribeLastCopies(); copies != "" {
		text := "the cluster may lose " + copies + ": " + hints.For(cause.QuarantineAtRisk) +
			", and do not wipe any device until then"
		effects = append(effects, Effect{Name: api.ProtectionKeyDevices, Text: text, Bad: true})
	}
	effects = append(effects, p.sealSourceEffects()...)
	effects = append(effects, p.joinSettingsEffects()...)
	effects = append(effects, p.softwareDeviceEffects()...)
	for _, row := range protections {
		effects = append(effects, p.rowEffects(row.name, row.assess(&p.before), row.assess(&p.after))...)
	}
	return effects
}

// rowEffects compares the findings for one row before and after the steps. A finding is bad if it has a remedy.
func (p *Projection) rowEffects(name api.ProtectionName, before, after finding) (effects []Effect) {
	// The remedy may require restarting the nodes in after.names. A restart undoes nodectl node setup, so those of
	// them that have yet to join need that command again.
	affectedJoiners := slices.DeleteFunc(slices.Clone(p.joined),
		func(n string) bool { return !slices.Contains(after.names, n) })
	if after.needsRestart && len(affectedJoiners) > 0 {
		after.remedy += "; then " + hints.For(cause.JoinerRestarts, list(affectedJoiners))
	}

	// Margins are a row's measures of safety, such as the number of nodes that can be lost. Higher is safer.
	worse := after.margins.anyBelow(before.margins)
	joinAddsUnknown := p.joined != nil && after.missingFacts != "" && after.missingFacts != before.missingFacts
	reportCaveat := after.caveat != "" && (p.dealsShares || after.caveat != before.caveat)
	// A key may be without a device only because the removed member is down, in which case the row does not get worse.
	mayRemoveLastDevice := name == api.ProtectionKeyDevices && p.removesMember
	switch {
	case after.remedy != "" && (worse || p.dealsShares || mayRemoveLastDevice):
		effects = append(effects, Effect{Name: name, Text: after.String() + ": " + after.remedy, Bad: true})
	case worse && p.before.DKEK.Threshold > 0: // a cluster that has no DKEK yet is no basis for a comparison
		effects = append(effects, Effect{Name: name, Text: after.String() + " (now: " + before.text + ")"})
	case joinAddsUnknown || reportCaveat:
		effects = append(effects, Effect{Name: name, Text: after.String()})
	}
	return effects
}
