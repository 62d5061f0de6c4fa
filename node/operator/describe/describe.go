// Package describe turns the responses of nodes into text for people, so that package operator and nodectl use the same
// wording. Its API may change in any release.
//
// Functions that accept a context query a node. The package does not verify what a node reports.
package describe

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// RouteActivity returns a progress message for a pending request to the named API route.
func RouteActivity(name string) string {
	for _, route := range api.Routes() {
		if route.Name == name && route.Doing != "" {
			return route.Doing
		}
	}
	return "waiting for the node"
}

// maxFreshStateAge is the age above which nodectl warns that a node's state may be stale. The leader contacts a node
// several times within the heartbeat timeout (500 ms), so a healthy node stays below this age. A node without a leader
// exceeds it before it rejects its first change.
const maxFreshStateAge = time.Second

// ResponseNotes returns the notes to print with a response: one if the node's state may be stale, and one if the audit
// record of a change has not yet reached a sink (such as a file or syslog) that is required to receive it.
//
// Pass false for inCluster if the node may be sealed or in no cluster. Such a node is not expected to reach a quorum.
func ResponseNotes(response client.Answer, inCluster bool) (notes []string) {
	const stale = "node %.32s has had no contact with a quorum %s: this result may be out of date"
	switch {
	case response.StateAge > maxFreshStateAge:
		notes = append(notes, fmt.Sprintf(stale, response.Node,
			"for "+words.Duration(response.StateAge.Round(time.Second))))
	case response.StateAge < 0 && inCluster && response.Node != "": // the node has never reached a quorum
		notes = append(notes, fmt.Sprintf(stale, response.Node, "since it started"))
	}
	if response.AuditPending {
		what := "the request succeeded"
		if response.CeremonyState != "" && response.CeremonyState != api.CeremonyDone {
			what = "the cluster has completed this step of the ceremony"
		}
		notes = append(notes, what+", but a required audit sink is failing: "+
			"the audit record will be delivered when the sink recovers; "+hints.For(cause.FaultUnlocated))
	}
	return notes
}

// CeremonyState returns the outcome of a ceremony if it has ended, and otherwise its state.
func CeremonyState(c api.Ceremony) string {
	if c.Outcome != "" {
		return c.Outcome
	}
	return c.State
}

// RekeyHosts names the node that rewraps the keys (the writer) and the node, if any, that verifies them (the checker).
func RekeyHosts(h api.RekeyHosts) string {
	return strings.TrimSuffix(h.Writer+" and "+h.Checker, " and ")
}

// MemberNames lists the names of members.
func MemberNames(members []api.Endpoint) string {
	names := make([]string, len(members))
	for i, m := range members {
		names[i] = m.Name
	}
	return strings.Join(names, ", ")
}

// Member returns a member's name and the full fingerprint of its node key.
func Member(m api.Endpoint) string { return fmt.Sprintf("%s, key %.64s", m.Name, m.Fingerprint) }

// NodeName returns the name of the member with the given ID, or the ID itself if it is not among members.
func NodeName(members []api.Endpoint, id dkek.NodeID) string {
	for _, m := range members {
		if m.ID == id.String() {
			return m.Name
		}
	}
	return id.String()
}

// VersionState describes a key version in one line: its state, any deletion, the nodes that hold it, and other details.
func VersionState(v api.KeyVersion) string {
	text := v.State
	if v.Mark != "" { // the tag of the request that disabled the version
		text += " with the mark " + v.Mark
	}

	// A version is destroyed when every device has confirmed its erasure. v.Except names the nodes whose confirmation
	// an operator has waived.
	if v.DeleteAt != nil {
		text += " at " + words.Time(*v.DeleteAt)
	}
	if left := time.Duration(v.DeleteInSeconds) * time.Second; left > 0 {
		if left > time.Hour {
			left = left.Round(time.Hour)
		}
		text += ", after " + words.Duration(left) + " of running time"
	}
	if v.Deleted != nil {
		text += fmt.Sprintf(", deleted by %v", v.Deleted)
	} else if v.DeleteAt != nil {
		text += ", requester unknown"
	}
	if len(v.Awaiting) > 0 {
		text += ", not confirmed by " + strings.Join(v.Awaiting, ", ")
	}
	switch {
	case v.State == api.VersionDestroyedExcept: // the names complete the state "destroyed except"
		text += " " + strings.Join(v.Except, ", ")
	case len(v.Except) > 0:
		text += ", waived for " + strings.Join(v.Except, ", ")
	}

	if len(v.HeldBy) > 0 {
		text += ", on " + strings.Join(v.HeldBy, ", ")
	} else if !v.Gone() {
		text += ", in no device until it is loaded from its wrapped copy"
	}
	if len(v.Homes) > 0 { // the nodes whose devices are able to load the version
		text += ", compatible with the devices of " + strings.Join(v.Homes, ", ")
	}
	if v.Imported != "" {
		text += ", imported (copies may exist outside the cluster)"
	}
	if v.Certificate != nil {
		text += ", certificate until " + words.Time(v.Certificate.ExpiresAt)
	}
	if v.Encryptions > 0 && !v.Gone() {
		text += fmt.Sprintf(", about %d million encryptions", v.Encryptions/1e6)
	}
	if v.Older { // created before the last rekey
		text += ", older than the DKEK (a former DKEK can unwrap it from old backups)"
	}
	if v.Weak != "" && !v.Gone() {
		text += ", weak: " + v.Weak
	}
	return text
}

// JoinVerbs returns verbs as a comma-separated list.
func JoinVerbs(verbs []api.Verb) string {
	names := make([]string, len(verbs))
	for i, v := range verbs {
		names[i] = string(v)
	}
	return strings.Join(names, ",")
}

// Prefixes describes the keys that a client may use. The empty prefix stands for all keys.
func Prefixes(prefixes []string) string {
	if slices.Contains(prefixes, "") {
		return "(all keys)"
	}
	return strings.Join(prefixes, ", ")
}

// EscrowWriters maps the name of each node that writes escrow files to the sorted names of the people who receive them.
func EscrowWriters(e *fsm.Escrow, members []api.Endpoint) map[string][]string {
	writers := map[string][]string{}
	for _, p := range e.People {
		node := NodeName(members, p.Writer)
		writers[node] = append(writers[node], p.Name)
		slices.Sort(writers[node])
	}
	return writers
}
