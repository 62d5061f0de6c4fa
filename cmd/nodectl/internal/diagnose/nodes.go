package diagnose

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	lastResort = "docs/repair/repair-quorum.md"
	// atSocket begins commands that are typed on a node's own machine.
	atSocket = "nodectl --addr unix:/run/keycustodian/socket "
)

// findUntold reports that no node tells the cluster's state.
func (e *examination) findUntold() {
	onItsMachine := "on a node's own machine, " + atSocket + "cluster diagnose"
	switch {
	case e.best == nil && len(e.heard) == 0: // all are in other clusters, or in none, which findStrange reports
		if !slices.ContainsFunc(e.outside, func(w *NodeProbe) bool { return w.status.Cluster.ID == "" }) {
			e.found(localdevice.VerdictBroken, "", "cluster", "no member of this cluster answers", "check the cluster file and the addresses")
		}
	case e.best == nil && slices.ContainsFunc(e.heard, func(w *NodeProbe) bool { return w.health != nil }):
		e.found(localdevice.VerdictBroken, "", "key", fmt.Sprintf("no node tells this caller more than its health, of %d that were asked", len(e.heard)),
			"give an operator's or auditor's key with NODECTL_KEY; or, "+onItsMachine)
	case e.best == nil:
		e.found(localdevice.VerdictBroken, "", "quorum",
			fmt.Sprintf("no node tells its status, of %d that were asked", len(e.heard)), "see below what each lacks; "+onItsMachine)
	case len(e.best.Members) == 0 && e.best.Node.State != api.StateSealed:
		e.found(localdevice.VerdictBroken, e.best.Node.Name, "cluster", "the cluster's state has yet to reach it: "+e.best.Node.Missing,
			"check that it and the other members reach each other")
	}
}

// findQuorum reports how many voters are missing, and which.
func (e *examination) findQuorum() {
	if e.best == nil || len(e.best.Members) == 0 && e.best.Node.State != api.StateSealed {
		return
	}
	voters, able := 0, 0
	for i := range e.members {
		if p := &e.members[i]; p.Suffrage == "voter" {
			voters++
			if p.takesPart() {
				able++
			}
		}
	}
	missing := e.names(func(p *subject) bool { return p.Suffrage == "voter" && !p.takesPart() })
	unseen := e.names(func(p *subject) bool { return p.Suffrage == "voter" && p.self == nil && !p.takesPart() && !p.down() })
	need := voters/2 + 1
	alone := able < need && len(unseen) == 0 // certain, even if a node has not noticed it yet
	switch {
	case voters == 0: // a sealed node does not know them
	case !alone && (e.best.Quorum || slices.ContainsFunc(e.heard, func(w *NodeProbe) bool { return w.health != nil && w.health.Quorum })):
		for i := range e.members {
			if p := &e.members[i]; p.speaks() && !p.self.status.Quorum {
				e.found(localdevice.VerdictBroken, p.Name, "quorum",
					"it hears from no majority"+since(p.self.status.StateAgeSeconds)+", and others do: it refuses changes",
					"see what cuts it off from the others")
			}
		}
	case able < need && len(unseen) >= need:
		e.found(localdevice.VerdictBroken, "", "quorum",
			fmt.Sprintf("none is seen from here: %d of %d voters take part, and %s, which do not answer here, may have one",
				able, voters, strings.Join(unseen, ", ")),
			"first ask from a machine that reaches them: if they have a quorum, there is nothing to recover")
	case able < need:
		e.found(localdevice.VerdictBroken, "", "quorum", fmt.Sprintf("none: %d of %d voters take part, and %d are needed. %d more must come back, of: %s",
			able, voters, need, need-able, strings.Join(missing, ", ")),
			"bring them back, as described for each below. Only if somebody has made sure at their machines that they can never come back: "+lastResort)
	case e.ledElsewhere(): // findHostLog has reported it
	default:
		e.found(localdevice.VerdictBroken, "", "quorum", fmt.Sprintf("none, although %d of %d voters run and %d are enough", able, voters, need),
			"see below whether they reach each other and can write. After a start they take some seconds: look again")
	}
}

// findFar finds members that are farther apart than their timeouts allow.
func (e *examination) findFar() {
	for _, w := range e.heard {
		if w.status == nil || !first(e.heard, w) {
			continue
		}
		v := localdevice.VerdictWarning
		if !w.status.Quorum {
			v = localdevice.VerdictBroken
		}
		e.say(w.status, w.Name, map[api.Topic]localdevice.Verdict{api.TopicDistance: v})
	}
}

// since says for how long something is so, or nothing if that is not known.
func since(seconds float64) string {
	if seconds < 1 || seconds > 1e9 {
		return ""
	}
	return " for " + words.Duration(time.Duration(seconds*float64(time.Second)).Round(time.Second))
}

// cut is a missing connection: the member from does not reach the member to.
type cut struct{ from, to string }

// findCuts finds members that answer here but do not reach each other, in one direction or in
// both.
func (e *examination) findCuts() {
	both, oneWay := map[cut]bool{}, map[cut]bool{}
	for i := range e.members {
		to := &e.members[i]
		if !to.speaks() {
			continue
		}
		for _, name := range to.not {
			switch from := e.member(name); {
			case to.looksElsewhere(from) || from.looksElsewhere(to): // findMoved and findAlone report these
			case slices.Contains(from.not, to.Name):
				both[cut{name, to.Name}] = true
			case slices.Contains(from.seen, to.Name): // a node without a state does not say whom it reaches
				oneWay[cut{name, to.Name}] = true
			}
		}
	}
	const hint = "check the network between their machines: routes, firewalls, and whether the others can reach the address that %s advertises"
	for len(both) > 0 {
		name, others := mostCut(both, func(c cut) (string, string) { return c.from, c.to })
		for _, other := range others {
			delete(both, cut{name, other})
			delete(both, cut{other, name})
		}
		e.found(localdevice.VerdictBroken, name, "network",
			fmt.Sprintf("it and %s do not reach each other, but all of them answer here", strings.Join(others, ", ")), fmt.Sprintf(hint, name))
	}
	for len(oneWay) > 0 {
		name, others := mostCut(oneWay, func(c cut) (string, string) { return c.to, c.from })
		from, fromOthers := mostCut(oneWay, func(c cut) (string, string) { return c.from, c.to })
		if len(fromOthers) > len(others) {
			for _, other := range fromOthers {
				delete(oneWay, cut{from, other})
			}
			e.found(localdevice.VerdictBroken, from, "network", fmt.Sprintf("it does not reach %s, but they reach it: one direction is cut",
				strings.Join(fromOthers, ", ")), fmt.Sprintf(hint, fromOthers[0]))
			continue
		}
		for _, other := range others {
			delete(oneWay, cut{other, name})
		}
		e.found(localdevice.VerdictBroken, name, "network",
			fmt.Sprintf("it reaches %s, but they do not reach it: one direction is cut", strings.Join(others, ", ")), fmt.Sprintf(hint, name))
	}
}

// looksElsewhere reports whether a member does not find another one that answers here, because
// it uses an old address of it.
func (p *subject) looksElsewhere(other *subject) bool {
	if !p.speaks() || !other.speaks() || !slices.Contains(p.self.status.Node.Silent, other.ID) {
		return false
	}
	now := other.self.status.Node.Address
	return now != "" && slices.ContainsFunc(p.self.status.Members, func(m api.Member) bool { return m.ID == other.ID && m.Address != now })
}

// mostCut returns the member at one end of the most cuts, and the members at their other ends.
func mostCut(cuts map[cut]bool, ends func(cut) (end, other string)) (name string, others []string) {
	by := map[string][]string{}
	for c := range cuts {
		end, other := ends(c)
		by[end] = append(by[end], other)
	}
	for end, list := range by {
		if len(list) > len(others) || len(list) == len(others) && end < name {
			name, others = end, list
		}
	}
	slices.Sort(others)
	return name, others
}

func (e *examination) member(name string) *subject {
	for i := range e.members {
		if e.members[i].Name == name {
			return &e.members[i]
		}
	}
	return &subject{}
}

// findSealed finds nodes without their seal secret, members or not. They do not know their ID.
// A node that only lacks a PIN knows it, and is found by its device.
func (e *examination) findSealed() {
	for _, w := range e.heard {
		if w.status != nil && w.status.Node.State == api.StateSealed && w.status.Node.ID == "" && first(e.heard, w) {
			e.found(localdevice.VerdictBroken, w.Name, "sealed", cli.FormatNodeState(w.status.Node.State, w.status.Node.Missing),
				"what it says; or, on that node: "+atSocket+"device enter seal")
		}
	}
}

// first reports whether w is the first answer of its node, which may have been asked at two
// addresses.
func first(heard []*NodeProbe, w *NodeProbe) bool {
	for _, other := range heard {
		if other.status != nil && other.Name == w.Name && other.status.Node.ID == w.status.Node.ID {
			return other == w
		}
	}
	return true
}

// findUnready finds nodes that cannot use keys, if no earlier finding explains it.
func (e *examination) findUnready() {
	for i := range e.members {
		p := &e.members[i]
		if !p.speaks() || p.self.status.Node.State == api.StateOpen || e.explained(p.Name) || p.restored() {
			continue
		}
		e.found(localdevice.VerdictBroken, p.Name, "node", cli.FormatNodeState(p.self.status.Node.State, p.self.status.Node.Missing),
			"what it says; its log has more: journalctl -u keycustodian")
	}
}

func (e *examination) explained(name string) bool {
	return slices.ContainsFunc(e.causes, func(c Cause) bool { return c.Node == name && c.Verdict == localdevice.VerdictBroken }) || e.best.DKEK.State == "none"
}

// findLate finds nodes whose log lags. After a restore of the program around the nodes, each shows the
// last entry that it had before, and those cannot be compared.
func (e *examination) findLate() {
	if len(e.names((*subject).restored)) > 0 {
		return
	}
	for i := range e.members {
		if p := &e.members[i]; p.speaks() && p.self.behind > 0 && p.self.status.Node.State == api.StateOpen {
			e.found(localdevice.VerdictWarning, p.Name, "log",
				fmt.Sprintf("it lags by %s, and did not catch up in %s", words.Count(p.self.behind, "entry", "entries"), words.Duration(catchUpFor)),
				"see what slows it: its disk, its processor, the network")
		}
	}
}

// findDiffering finds members whose state differs from that of most members after the same
// entry. Without a majority nobody knows which state is right, and no member may be removed.
func (e *examination) findDiffering() {
	states := map[uint64]map[string][]string{} // names, by log index and digest
	for i := range e.members {
		p := &e.members[i]
		if !p.speaks() || p.self.status.Node.Digest == "" {
			continue
		}
		at := p.self.status.Node.Applied
		if states[at] == nil {
			states[at] = map[string][]string{}
		}
		states[at][p.self.status.Node.Digest] = append(states[at][p.self.status.Node.Digest], p.Name)
	}
	for _, index := range slices.Sorted(maps.Keys(states)) {
		var most, rest []string
		for _, names := range states[index] {
			if len(names) > len(e.members)/2 {
				most = names
			} else {
				rest = append(rest, names...)
			}
		}
		slices.Sort(rest)
		if most == nil && len(states[index]) > 1 {
			e.found(localdevice.VerdictBroken, "", "state",
				fmt.Sprintf("the states of %s after entry %d differ, and no majority shows which is right", strings.Join(rest, ", "), index),
				"remove none of them, and keep their data folders: bring the other members back, and look again")
		}
		for _, name := range rest {
			if most != nil {
				e.found(localdevice.VerdictBroken, name, "state", fmt.Sprintf("its state after entry %d is not that of %s", index, strings.Join(most, ", ")),
					"it may have keys that no other node has: import them before you replace it, "+
						"see docs/repair/repair-diverged.md")
			}
		}
	}
}
