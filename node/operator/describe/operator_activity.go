package describe

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// maxListedPerKind is the limit that [OperatorRemovalEffects] passes to [ActivityItems] for each operator.
const maxListedPerKind = 20

// An ActivityItem describes one object that an operator created, or one change that an operator made. Most of these
// outlast the operator's removal, so the remaining operators need to review them. A node reports them in [api.Made].
type ActivityItem struct{ Kind, Name, Details string }

// ActivityItems lists what operators have created or changed, starting with the join tokens. It lists at most limit
// deletions, and at most limit changes of each kind, and summarises the rest as counts.
func ActivityItems(activity api.Made, limit int) (items []ActivityItem) {
	for _, t := range activity.Tokens {
		items = append(items, ActivityItem{"join token", t.Name,
			fmt.Sprintf("made by %v, until %s", t.Made, words.Time(t.ExpiresAt))})
	}
	for _, c := range activity.Clients {
		permissions := string(c.Role)
		if c.Role == api.User {
			permissions = JoinVerbs(c.Verbs) + " on " + Prefixes(c.Prefixes)
		}
		items = append(items, ActivityItem{"client", c.Name,
			fmt.Sprintf("%s; added by %v; rights from %v", permissions, c.Added, c.Granted)})
	}
	listed := activity.Deletions[:min(len(activity.Deletions), limit)]
	for _, d := range listed {
		items = append(items, ActivityItem{"deletion", d.Key,
			fmt.Sprintf("due at %s; asked for by %v", words.Time(d.DeleteAt), d.Deleted)})
	}
	// Count the deletions beyond limit, and those that the node omitted from its response (MoreDeletions).
	if more := len(activity.Deletions) - len(listed) + activity.MoreDeletions; more > 0 {
		items = append(items,
			ActivityItem{"deletion", fmt.Sprintf("of %d more", more), hints.For(cause.MoreKeys)})
	}
	for _, m := range activity.Members {
		items = append(items, ActivityItem{"member", m.Name, fmt.Sprintf("joined by a token of %v", m.Token)})
	}
	return append(items, changeItems(activity, limit)...)
}

// changeItems lists the first limit changes of each kind, and summarises the rest as counts.
func changeItems(activity api.Made, limit int) (items []ActivityItem) {
	counts := map[string]int{}
	for _, c := range activity.Changes {
		counts[c.Kind]++
		if counts[c.Kind] > limit {
			continue
		}
		origin := "its author is not known"
		if c.At != nil {
			origin = fmt.Sprintf("%s by %v at %s", c.Action, c.Made, words.Time(*c.At))
		}
		items = append(items, ActivityItem{c.Kind, c.Target, origin + "; if it is not wanted: " + c.Advice})
	}
	for _, kind := range slices.Sorted(maps.Keys(counts)) {
		if more := max(counts[kind]-limit, 0) + activity.MoreChanges[kind]; more > 0 {
			items = append(items, ActivityItem{kind, fmt.Sprintf("and %d more", more), hints.For(cause.ChangesOmitted)})
		}
	}
	return items
}

// ActivityGaps returns notes about what may be missing from [ActivityItems]: objects without a recorded author, and
// changes that are older than the audit records in the replicated state.
func ActivityGaps(activity api.Made) (notes []string) {
	if activity.NotKnown > 0 {
		notes = append(notes, words.Count(activity.NotKnown, "older client, join token or deletion does",
			"older clients, join tokens or deletions do")+
			" not have a recorded author: "+hints.For(cause.ActivityUnknown))
	}
	if activity.ChangesSince != nil {
		notes = append(notes,
			"for the period before "+words.Time(*activity.ChangesSince)+", only clients, join tokens, "+
				"deletions, members and schedules are listed: "+hints.For(cause.ChangesUnrecorded))
	}
	return notes
}

// RemovedOperators returns the fingerprints of the operators who are in set, but not in the new set that req proposes.
// req must be the request of a govern ceremony (a change of operators or policy). The result is nil if req.Govern, the
// operator set that approves the request, differs from set.
func RemovedOperators(set fsm.OperatorSet, req *fsm.CeremonyRequest) (removed []string) {
	if req.Govern != set.Ref() {
		return nil
	}
	for _, o := range set.Operators {
		if _, stays := (fsm.OperatorSet{Operators: req.Proposal.Operators}).Find(o.Fingerprint()); !stays {
			removed = append(removed, o.Fingerprint().String())
		}
	}
	return removed
}

// OperatorRemovalEffects queries a node for the activity of the operators who are being removed. It returns rows of a
// label and a text, which show what the removal revokes (their join tokens) and what remains. A failed query only adds
// a note, because it must not prevent the removal. The clients with the fingerprints in removedClients are omitted.
func OperatorRemovalEffects(
	ctx context.Context, c *client.Client, removed []string, removedClients ...string,
) (rows [][2]string) {
	isRemoved := func(c api.Client) bool { return slices.Contains(removedClients, c.Fingerprint) }
	var activity api.Made
	for _, operator := range removed {
		var err error
		if activity, err = c.OperatorMade(ctx, api.MadeQuery{Operator: operator}); err != nil {
			return append(rows, [2]string{"note",
				"cannot list what the operator created or changed: " + hints.For(cause.ActivityUnknown)})
		}
		activity.Clients = slices.DeleteFunc(activity.Clients, isRemoved)
		for i, item := range ActivityItems(activity, maxListedPerKind) {
			label := "left behind"
			if i < len(activity.Tokens) { // ActivityItems lists the join tokens first
				label = "ends too"
			}
			rows = append(rows, [2]string{label, fmt.Sprintf("%s %s: %s", item.Kind, item.Name, item.Details)})
		}
	}
	// The gaps are the same for every operator, so the last response is sufficient.
	for _, note := range ActivityGaps(activity) {
		rows = append(rows, [2]string{"note", note})
	}
	return rows
}
