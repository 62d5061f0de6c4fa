package describe

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// madeNamed is how many deletions of one operator, and how many changes of each other kind, a removal names.
const madeNamed = 20

// ActivityItem is one thing that an operator made.
type ActivityItem struct{ Kind, Name, Details string }

// ActivityItems lists what operators made. Beyond most deletions, or changes of one kind, it only counts them.
func ActivityItems(made api.Made, most int) (items []ActivityItem) {
	for _, t := range made.Tokens {
		items = append(items, ActivityItem{"join token", t.Name,
			fmt.Sprintf("made by %v, until %s", t.Made, words.Time(t.ExpiresAt))})
	}
	for _, c := range made.Clients {
		rights := string(c.Role)
		if c.Role == api.User {
			rights = JoinVerbs(c.Verbs) + " on " + Prefixes(c.Prefixes)
		}
		items = append(items, ActivityItem{"client", c.Name,
			fmt.Sprintf("%s; added by %v; rights from %v", rights, c.Added, c.Granted)})
	}
	named := made.Deletions[:min(len(made.Deletions), most)]
	for _, d := range named {
		items = append(items, ActivityItem{"deletion", d.Key,
			fmt.Sprintf("due at %s; asked for by %v", words.Time(d.DeleteAt), d.Deleted)})
	}
	if more := len(made.Deletions) - len(named) + made.MoreDeletions; more > 0 {
		items = append(items, ActivityItem{"deletion", fmt.Sprintf("of %d more", more), "see nodectl key list"})
	}
	for _, m := range made.Members {
		items = append(items, ActivityItem{"member", m.Name, fmt.Sprintf("joined by a token of %v", m.Token)})
	}
	return append(items, changeItems(made, most)...)
}

// changeItems names the first changes of each kind, and counts the others.
func changeItems(made api.Made, most int) (items []ActivityItem) {
	counts := map[string]int{}
	for _, c := range made.Changes {
		if counts[c.Kind]++; counts[c.Kind] > most {
			continue
		}
		origin := "its author is not known"
		if c.At != nil {
			origin = fmt.Sprintf("%s by %v at %s", c.Action, c.Made, words.Time(*c.At))
		}
		items = append(items, ActivityItem{c.Kind, c.Target, origin + "; if it is not wanted: " + c.Advice})
	}
	for _, kind := range slices.Sorted(maps.Keys(counts)) {
		if more := max(counts[kind]-most, 0) + made.MoreChanges[kind]; more > 0 {
			items = append(items, ActivityItem{kind, fmt.Sprintf("and %d more", more), "see nodectl audit"})
		}
	}
	return items
}

// ActivityGaps says what the list may lack.
func ActivityGaps(made api.Made) (notes []string) {
	if made.NotKnown > 0 {
		notes = append(notes, words.Count(made.NotKnown, "older client, join token or deletion does",
			"older clients, join tokens or deletions do")+
			" not say who made it: check nodectl client list, nodectl cluster token list and nodectl key list")
	}
	if made.ChangesSince != nil {
		notes = append(notes, "of the time before "+words.Time(*made.ChangesSince)+", only clients, join tokens, "+
			"deletions, members and schedules are listed: "+
			"look for other changes with nodectl audit --actor NAME")
	}
	return notes
}

// RemovedOperators returns the fingerprints of the operators whom a govern ceremony removes from set. It returns
// none for a ceremony under another set.
func RemovedOperators(set fsm.OperatorSet, open *fsm.CeremonyRequest) (removed []string) {
	if open.Govern != set.Ref() {
		return nil
	}
	for _, o := range set.Operators {
		if _, stays := (fsm.OperatorSet{Operators: open.Proposal.Operators}).Find(o.Fingerprint()); !stays {
			removed = append(removed, o.Fingerprint().String())
		}
	}
	return removed
}

// OperatorRemovalEffects returns, as labels and texts, what ends with the removal of operators and what stays, as a node reports it.
// A failure is only a note: it must not prevent a removal.
func OperatorRemovalEffects(ctx context.Context, c *client.Client, removed []string) (rows [][2]string) {
	var made api.Made
	for _, operator := range removed {
		var err error
		if made, err = c.OperatorMade(ctx, api.MadeQuery{Operator: operator}); err != nil {
			return append(rows, [2]string{"note",
				"the node does not say what the operator made: check clients, join tokens and pending deletions"})
		}
		for i, item := range ActivityItems(made, madeNamed) {
			label := "left behind"
			if i < len(made.Tokens) {
				label = "ends too"
			}
			rows = append(rows, [2]string{label, fmt.Sprintf("%s %s: %s", item.Kind, item.Name, item.Details)})
		}
	}
	for _, note := range ActivityGaps(made) {
		rows = append(rows, [2]string{"note", note})
	}
	return rows
}
