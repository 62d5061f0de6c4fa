// Package describe puts the answers of nodes into words, for package operator and nodectl alike. It verifies nothing.
// Programs outside this module cannot import it.
package describe

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// RouteActivity says in plain words what a request to the route with this name waits for.
func RouteActivity(name string) string {
	for _, route := range api.Routes() {
		if route.Name == name && route.Doing != "" {
			return route.Doing
		}
	}
	return "waiting for the node"
}

// maxFreshStateAge is how old a node's state may be before nodectl says so. A node hears from
// its leader several times in a heartbeat's timeout (500 ms). So a node without a leader
// exceeds this before it refuses its first change.
const maxFreshStateAge = time.Second

// ResponseNotes says if an answer may be stale, and if a required audit sink lacks the record of a change. inCluster
// is false if the node may be sealed or in no cluster, and so may have no state.
func ResponseNotes(response client.Answer, inCluster bool) (notes []string) {
	const stale = "node %.32s has heard from no quorum %s: this may be old"
	switch {
	case response.StateAge > maxFreshStateAge:
		notes = append(notes, fmt.Sprintf(stale, response.Node,
			"for "+words.Duration(response.StateAge.Round(time.Second))))
	case response.StateAge < 0 && inCluster && response.Node != "":
		notes = append(notes, fmt.Sprintf(stale, response.Node, "since its start"))
	}
	if response.AuditPending {
		what := "this is done"
		if response.CeremonyState != "" && response.CeremonyState != api.CeremonyDone {
			what = "the cluster has taken this step of the ceremony"
		}
		notes = append(notes, what+", but a required audit sink fails: it gets the record when it works again")
	}
	return notes
}

// CeremonyState returns the outcome of a ceremony that has ended, and else its state.
func CeremonyState(c api.Ceremony) string {
	if c.Outcome != "" {
		return c.Outcome
	}
	return c.State
}

// RekeyHosts names the writer and the checker of a rewrap.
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

// Member names a member with its whole key.
func Member(m api.Endpoint) string { return fmt.Sprintf("%s, key %.64s", m.Name, m.Fingerprint) }

// NodeName returns the name that a node has among members, or else its ID.
func NodeName(members []api.Endpoint, id dkek.NodeID) string {
	for _, m := range members {
		if m.ID == id.String() {
			return m.Name
		}
	}
	return id.String()
}

// VersionState describes a version's state, and the nodes that it is about.
func VersionState(v api.KeyVersion) string {
	text := v.State
	if v.Mark != "" {
		text += " with the mark " + v.Mark
	}
	if v.DeleteAt != nil {
		text += " at " + words.Time(*v.DeleteAt)
	}
	if v.Deleted != nil {
		text += fmt.Sprintf(", deleted by %v", v.Deleted)
	} else if v.DeleteAt != nil {
		text += ", not known by whom"
	}
	if len(v.Awaiting) > 0 {
		text += ", not confirmed by " + strings.Join(v.Awaiting, ", ")
	}
	switch {
	case v.State == api.VersionDestroyedExcept:
		text += " " + strings.Join(v.Except, ", ")
	case len(v.Except) > 0:
		text += ", waived for " + strings.Join(v.Except, ", ")
	}
	if len(v.HeldBy) > 0 {
		text += ", on " + strings.Join(v.HeldBy, ", ")
	} else if !v.Gone() {
		text += ", in no device until it is loaded from its wrapped copy"
	}
	if len(v.Homes) > 0 {
		text += ", can live on " + strings.Join(v.Homes, ", ")
	}
	if v.Imported != "" {
		text += ", imported: made elsewhere, where backups of it may be"
	}
	if v.Certificate != nil {
		text += ", certificate until " + words.Time(v.Certificate.ExpiresAt)
	}
	if v.Older {
		text += ", older than the DKEK"
	}
	if v.Weak != "" && !v.Gone() {
		text += ", weak: " + v.Weak
	}
	return text
}

// JoinVerbs returns the verbs with commas between them.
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

// EscrowWriters returns the names of the nodes that write files, and the people for whom each does.
func EscrowWriters(e *fsm.Escrow, members []api.Endpoint) map[string][]string {
	writers := map[string][]string{}
	for _, p := range e.People {
		node := NodeName(members, p.Writer)
		writers[node] = append(writers[node], p.Name)
		slices.Sort(writers[node])
	}
	return writers
}
