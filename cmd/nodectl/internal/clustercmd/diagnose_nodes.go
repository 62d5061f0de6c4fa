package clustercmd

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// These checks of nodectl cluster diagnose cover the quorum, the network and the state of each node.
//
// A probe is the result of querying one address. It holds the node's status or, if the caller may not read that, only
// its health. e.bestStatus is the most reliable of the statuses, or nil if there is none. An outsider is a node that is
// in another cluster or in none. A sealed node is waiting for its seal secret, which decrypts its files, or for a PIN.
//
// e.report records a finding. Its arguments are the verdict, the node, the check's name, the problem and the advice.

const (
	restorePage   = "docs/repair/restore.md"
	restoreAdvice = "have the operators run nodectl cluster restore: " + restorePage
	// atSocket is the prefix of commands that must be run on a node's own machine.
	atSocket = "nodectl --addr unix:/run/keycustodian/socket "
)

// findMissingStatus adds a finding if no node returned the cluster's state.
func (e *examination) findMissingStatus() {
	onItsMachine := "on a node's own machine, " + atSocket + "cluster diagnose"
	switch {
	case e.bestStatus == nil && len(e.probes) == 0:
		// Every node is an outsider, which findNonMembers reports. Suspect the addresses only if all of those nodes
		// belong to other clusters. A node that is in no cluster has an empty cluster ID.
		if !slices.ContainsFunc(e.outsiders, func(probe *NodeProbe) bool { return probe.status.Cluster.ID == "" }) {
			e.report(devicecmd.VerdictBroken, noNode, "cluster", "no member of this cluster responds",
				"check the cluster file and the addresses: the nodes that responded belong to another cluster")
		}
	case e.bestStatus == nil && slices.ContainsFunc(e.probes, func(p *NodeProbe) bool { return p.health != nil }):
		e.report(devicecmd.VerdictBroken, noNode, "key",
			fmt.Sprintf("without an authorised key, nodes report only their health; %d queried", len(e.probes)),
			"set NODECTL_KEY to an operator's or auditor's key; or, "+onItsMachine)
	case e.bestStatus == nil:
		e.report(devicecmd.VerdictBroken, noNode, "quorum",
			fmt.Sprintf("no node returned its status; %d queried", len(e.probes)),
			"follow the advice for each node below, or run, "+onItsMachine+
				". If members have been replaced, get a current cluster file from another operator. "+
				"Only if all the machines are lost for good, "+restoreAdvice+"#if-all-machines-are-lost")
	case e.bestStatus.Node.Cause == api.CauseHeld: // findHeld reports it
	case len(e.bestStatus.Members) == 0 && e.bestStatus.Node.State != api.StateSealed:
		e.report(devicecmd.VerdictBroken, e.bestStatus.Node.Name, "cluster",
			"the node has not received the cluster's state yet: "+e.bestStatus.Node.Missing,
			"check the network between this node and the other members. "+e.quorumRepairAdvice())
	}
}

// findQuorum reports a missing quorum and its likely cause. If there is a quorum, it reports the members that are
// cut off from it.
func (e *examination) findQuorum() {
	if e.bestStatus == nil || (len(e.bestStatus.Members) == 0 && e.bestStatus.Node.State != api.StateSealed) {
		return // findMissingStatus reports both cases
	}

	// A member participates if its own response, or another member's, shows that it can take part in Raft.
	voters := len(e.memberNames(func(p *memberInfo) bool { return p.Suffrage == "voter" }))
	missing := e.memberNames(func(p *memberInfo) bool { return p.Suffrage == "voter" && !p.participates() })
	active := voters - len(missing)
	// These voters cannot be reached, but may still be running behind a network partition.
	unknown := e.memberNames(func(member *memberInfo) bool {
		return member.Suffrage == "voter" && member.probe == nil && !member.participates() && !member.isDown()
	})
	need := voters/2 + 1
	quorumLost := active < need && len(unknown) == 0 // certain, even if a node has not noticed it yet
	quorumClaimed := e.bestStatus.Quorum ||
		slices.ContainsFunc(e.probes, func(probe *NodeProbe) bool { return probe.health != nil && probe.health.Quorum })

	switch {
	case voters == 0: // a sealed node does not know the voters
	case quorumClaimed && !quorumLost:
		for i := range e.members {
			if member := &e.members[i]; member.hasStatus() && !member.probe.status.Quorum {
				e.report(devicecmd.VerdictBroken, member.Name, "quorum",
					"the node has had no contact with the quorum"+forDuration(member.probe.status.StateAgeSeconds)+
						", although other nodes have, so it refuses changes",
					"check the network between this node and the other members")
			}
		}
	case active < need && len(unknown) >= need: // the unreachable voters could form a quorum by themselves
		e.report(devicecmd.VerdictBroken, noNode, "quorum",
			fmt.Sprintf(
				"no quorum is visible from this machine: "+
					"%d of %d voters are active, and %s, which cannot be reached from here, may have one",
				active, voters, strings.Join(unknown, ", ")),
			"first run this command on a machine that reaches them: "+
				"if they have a quorum, there is nothing to restore. "+e.quorumRepairAdvice())
	case active < need:
		e.report(devicecmd.VerdictBroken, noNode, "quorum",
			fmt.Sprintf("no quorum: %d of %d voters are active, and %d are needed. Bring back at least %d of: %s",
				active, voters, need, need-active, strings.Join(missing, ", ")),
			"bring them back, as described for each below. "+e.quorumRepairAdvice())
	case e.leaderHasNoCustodian(): // the host program's leader has no working embedded node; see findHostLog
	default:
		e.report(devicecmd.VerdictBroken, noNode, "quorum",
			fmt.Sprintf("no quorum, although %d of %d voters are running and %d are enough", active, voters, need),
			"fix any network or disk problems listed below; if the nodes have just started, retry in a few seconds")
	}
}

// findHeld reports the nodes that run without Raft, because root has held them or their log is unusable.
func (e *examination) findHeld() {
	for _, probe := range e.probes {
		if probe.status == nil || probe.status.Node.Cause != api.CauseHeld || !isFirstProbe(e.probes, probe) {
			continue
		}
		repair := "Otherwise, unless the other nodes can form a quorum, " + restoreAdvice
		if e.bestStatus.Quorum {
			repair = "Otherwise replace it with nodectl node replace, because the other nodes have a quorum"
		}
		e.report(devicecmd.VerdictBroken, probe.Name, "held", probe.status.Node.Missing,
			"if the node was held by mistake, stop it, run nodectl node hold --release there, and start it. "+repair)
	}
}

// quorumRepairAdvice returns the advice for a cluster whose missing voters do not return.
func (e *examination) quorumRepairAdvice() string {
	const ifLost = "Only if you have confirmed at the machines that they are lost for good, "
	if e.bestStatus.HostLog != nil {
		return ifLost + "repair the quorum of the host program, whose log these nodes use"
	}
	return ifLost + restoreAdvice
}

// findHighLatency relays the nodes' warnings that round trips to other members are too slow for their timeouts.
func (e *examination) findHighLatency() {
	for _, probe := range e.probes {
		if probe.status == nil || !isFirstProbe(e.probes, probe) {
			continue
		}
		verdict := devicecmd.VerdictWarning
		if !probe.status.Quorum {
			verdict = devicecmd.VerdictBroken
		}
		e.relayWarnings(probe.status, probe.Name, map[api.Topic]devicecmd.Verdict{api.TopicDistance: verdict})
	}
}

// forDuration returns a suffix such as " for 5s". The suffix is empty if seconds is unknown, below 1 or implausible.
func forDuration(seconds float64) string {
	if seconds < 1 || seconds > 1e9 {
		return ""
	}
	return " for " + words.Duration(time.Duration(seconds*float64(time.Second)).Round(time.Second))
}

// brokenLink records that the member named from cannot reach the member named to.
type brokenLink struct{ from, to string }

func bySource(link brokenLink) (end, other string) { return link.from, link.to }
func byTarget(link brokenLink) (end, other string) { return link.to, link.from }

// findPartitions reports members that respond to nodectl but cannot reach each other, in one direction or both.
func (e *examination) findPartitions() {
	twoWay, oneWay := map[brokenLink]bool{}, map[brokenLink]bool{}
	for i := range e.members {
		to := &e.members[i]
		if !to.hasStatus() {
			continue
		}
		for _, name := range to.notReachedBy {
			switch from := e.member(name); {
			case to.usesOldAddressOf(from) || from.usesOldAddressOf(to): // findMoved and findIsolated report these
			case slices.Contains(from.notReachedBy, to.Name):
				twoWay[brokenLink{name, to.Name}] = true
			case slices.Contains(from.reachedBy, to.Name):
				// The reverse direction is known to work. Absence from notReachedBy does not prove that, because a
				// node that has not received the cluster's state reports no reachability at all.
				oneWay[brokenLink{name, to.Name}] = true
			}
		}
	}
	e.reportBrokenLinks(twoWay, oneWay)
}

// reportBrokenLinks reports the links that are broken in both directions, and then those that are broken in one. It
// repeatedly reports the member with the most broken links and deletes those links from their set, so that one
// isolated member yields one finding.
func (e *examination) reportBrokenLinks(twoWay, oneWay map[brokenLink]bool) {
	const hint = "check the network between their machines: " +
		"routes, firewalls, and whether the others can reach the address that %s advertises"
	for len(twoWay) > 0 {
		name, others := mostAffected(twoWay, bySource)
		for _, other := range others {
			delete(twoWay, brokenLink{name, other})
			delete(twoWay, brokenLink{other, name})
		}
		e.report(devicecmd.VerdictBroken, name, "network",
			fmt.Sprintf("this node and %s do not reach each other, although all of them respond to this command",
				strings.Join(others, ", ")),
			fmt.Sprintf(hint, name))
	}
	for len(oneWay) > 0 {
		target, blockedSources := mostAffected(oneWay, byTarget)
		source, blockedTargets := mostAffected(oneWay, bySource)
		if len(blockedTargets) > len(blockedSources) {
			for _, other := range blockedTargets {
				delete(oneWay, brokenLink{source, other})
			}
			e.report(devicecmd.VerdictBroken, source, "network",
				fmt.Sprintf("this node cannot reach %s, but they reach it: traffic is blocked in one direction",
					strings.Join(blockedTargets, ", ")), fmt.Sprintf(hint, blockedTargets[0]))
			continue
		}
		for _, other := range blockedSources {
			delete(oneWay, brokenLink{other, target})
		}
		e.report(devicecmd.VerdictBroken, target, "network",
			fmt.Sprintf("this node reaches %s, but they do not reach it: traffic is blocked in one direction",
				strings.Join(blockedSources, ", ")), fmt.Sprintf(hint, target))
	}
}

// usesOldAddressOf reports whether p cannot reach other and has an outdated address for it. It relies on Node.Silent,
// the IDs of the members that do not respond to p, which p reports only while it has no quorum.
func (p *memberInfo) usesOldAddressOf(other *memberInfo) bool {
	if !p.hasStatus() || !other.hasStatus() || !slices.Contains(p.probe.status.Node.Silent, other.ID) {
		return false
	}
	current := other.probe.status.Node.Address
	return current != "" && slices.ContainsFunc(p.probe.status.Members,
		func(m api.Member) bool { return m.ID == other.ID && m.Address != current })
}

// mostAffected groups the links by one end: ends is either bySource or byTarget. It returns the member with the largest
// group, and the sorted members at the other ends of that group's links. A tie goes to the name that sorts first.
func mostAffected(links map[brokenLink]bool, ends func(brokenLink) (end, other string)) (name string, others []string) {
	groups := map[string][]string{}
	for link := range links {
		end, other := ends(link)
		groups[end] = append(groups[end], other)
	}
	for end, list := range groups {
		if len(list) > len(others) || (len(list) == len(others) && end < name) {
			name, others = end, list
		}
	}
	slices.Sort(others)
	return name, others
}

// member returns the member with the given name, or an empty memberInfo if there is none.
func (e *examination) member(name string) *memberInfo {
	for i := range e.members {
		if e.members[i].Name == name {
			return &e.members[i]
		}
	}
	return &memberInfo{}
}

// findSealed reports nodes that are missing their seal secret, whether or not they are members. Such a node does not
// know its ID. A node that is missing only a PIN does know its ID, and findDevices reports it.
func (e *examination) findSealed() {
	for _, probe := range e.probes {
		needsSecret := probe.status != nil && probe.status.Node.State == api.StateSealed && probe.status.Node.ID == ""
		if needsSecret && isFirstProbe(e.probes, probe) {
			e.report(devicecmd.VerdictBroken, probe.Name, "sealed",
				cli.FormatNodeState(probe.status.Node.State, probe.status.Node.Missing),
				"make the seal secret available, or enter it on that node: "+atSocket+"seal enter")
		}
	}
}

// isFirstProbe reports whether probe holds the first status from its node, which may have been probed at several
// addresses. probe.status must not be nil.
func isFirstProbe(probes []*NodeProbe, probe *NodeProbe) bool {
	for _, other := range probes {
		if other.status != nil && other.Name == probe.Name && other.status.Node.ID == probe.status.Node.ID {
			return other == probe
		}
	}
	return true
}

// findUnready reports members that cannot use keys for a reason that no earlier finding explains.
func (e *examination) findUnready() {
	for i := range e.members {
		member := &e.members[i]
		unready := member.hasStatus() && member.probe.status.Node.State != api.StateOpen
		if !unready || e.isExplained(member.Name) || member.isRestored() {
			continue
		}
		e.report(devicecmd.VerdictBroken, member.Name, "node",
			cli.FormatNodeState(member.probe.status.Node.State, member.probe.status.Node.Missing),
			"correct that problem; for details, run journalctl -u keycustodian")
	}
}

// isExplained reports whether the member is already reported as broken, or the cluster has no DKEK yet.
func (e *examination) isExplained(name string) bool {
	return slices.ContainsFunc(e.causes, func(c Cause) bool {
		return c.Node == name && c.Verdict == devicecmd.VerdictBroken
	}) || e.bestStatus.DKEK.State == "none"
}

// findLagging reports members whose log lags. It does nothing after a restore of the host program, because each node
// then shows its last index from before the restore, and those indexes cannot be compared.
func (e *examination) findLagging() {
	if len(e.memberNames((*memberInfo).isRestored)) > 0 {
		return
	}
	for i := range e.members {
		member := &e.members[i]
		if member.hasStatus() && member.probe.lag > 0 && member.probe.status.Node.State == api.StateOpen {
			e.report(devicecmd.VerdictWarning, member.Name, "log",
				fmt.Sprintf("the node's log lags by %s, and did not catch up in %s",
					words.Count(member.probe.lag, "entry", "entries"), words.Duration(catchUpTimeout)),
				"check the node for a slow disk, processor or network")
		}
	}
}

// findDiverged reports members whose state digest differs from the majority's at the same log index. If no digest
// has a majority, the correct state is unknown, and the advice is to remove no member.
func (e *examination) findDiverged() {
	states := map[uint64]map[string][]string{} // names, by log index and digest
	for i := range e.members {
		member := &e.members[i]
		if !member.hasStatus() || member.probe.status.Node.Digest == "" {
			continue
		}
		index, digest := member.probe.status.Node.Applied, member.probe.status.Node.Digest
		if states[index] == nil {
			states[index] = map[string][]string{}
		}
		states[index][digest] = append(states[index][digest], member.Name)
	}

	for _, index := range slices.Sorted(maps.Keys(states)) {
		var majority, rest []string
		for _, names := range states[index] {
			if len(names) > len(e.members)/2 {
				majority = names
			} else {
				rest = append(rest, names...)
			}
		}
		slices.Sort(rest)
		if majority == nil && len(states[index]) > 1 {
			e.report(devicecmd.VerdictBroken, noNode, "state",
				fmt.Sprintf("the states of %s after entry %d differ, and no majority shows which is right",
					strings.Join(rest, ", "), index),
				"remove none of them, and keep their data directories; "+
					"bring the other members back, and run this command again")
		}
		for _, name := range rest {
			if majority != nil {
				e.report(devicecmd.VerdictBroken, name, "state",
					fmt.Sprintf("its state after entry %d differs from that of %s", index, strings.Join(majority,
						", ")),
					"the node may have keys that no other node has, so import them before you replace it: "+
						"see docs/repair/repair-node.md#if-a-node-has-diverged")
			}
		}
	}
}
