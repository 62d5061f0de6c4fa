package httpapi

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/audit"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// This file reports which operator is responsible for a client, a join token, a pending deletion or
// another lasting change. Such changes stay in effect when their author is removed, so the remaining
// operators need to review them, and then undo or accept each one.
//
// An [fsm.Attribution], called an "act" in the API, records the author of a change and any operator who has
// accepted it since. It is nil for a change from before command version 8. The responsible operator is the
// one who accepted the change, or else its author. A former operator is one who has been removed.

// maxNamesInWarning limits the number of clients or deletions that a warning lists by name.
const maxNamesInWarning = 5

// attributionToWire converts act, which may be nil, to its form in the API. The author and the accepting
// operator are each marked if they are a former operator.
func attributionToWire(view *fsm.View, act *fsm.Attribution) *api.Act {
	if act == nil {
		return nil
	}
	author := func(a fsm.Author) api.Author {
		return api.Author{Name: a.Name, Fingerprint: a.Fingerprint.String(), Role: a.Role,
			Former: view.ByFormerOperator(&fsm.Attribution{By: a})}
	}
	wire := &api.Act{By: author(act.By)}
	if act.AcceptedBy != nil {
		accepted := author(*act.AcceptedBy)
		wire.AcceptedBy = &accepted
	}
	return wire
}

// nameOfVersion returns the key reference of v, in the form NAME@VERSION.
func nameOfVersion(view *fsm.View, v *fsm.Version) string {
	key, _ := view.KeyByID(v.Key)
	return keys.FormatVersionRef(key.Name, uint32(v.N))
}

// operatorMatcher returns a predicate that reports whether the operator with the given name or
// fingerprint is responsible for a change. That may be a current or a former operator. An empty string
// matches every former operator.
func operatorMatcher(view *fsm.View, operator string) (func(*fsm.Attribution) bool, error) {
	if operator == "" {
		return view.ByFormerOperator, nil
	}
	isNamed := func(o fsm.Operator) bool { return o.Name == operator || o.Fingerprint().String() == operator }
	isResponsible := func(act *fsm.Attribution) bool {
		author, ok := act.Operator()
		return ok && (author.Name == operator || author.Fingerprint.String() == operator)
	}
	for record := range view.OperatorChanges(1) { // every operator set since the first
		if slices.ContainsFunc(record.Set.Operators, isNamed) {
			return isResponsible, nil
		}
	}
	return nil, &api.Error{Code: api.CodeNotFound,
		Message: "no current or former operator matches " + local.QuoteInput(operator),
		Hint:    hints.For(cause.UnknownOperator)}
}

// listChangesByOperator lists the changes that are still in effect and for which q.Operator is responsible
// (see [operatorMatcher]). It also counts the clients, join tokens and deletions that have no recorded
// author.
func listChangesByOperator(ctx context.Context, r *request, q *api.MadeQuery) (api.Made, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.Made{}, err
	}
	matches, err := operatorMatcher(r.view, q.Operator)
	if err != nil {
		return api.Made{}, err
	}
	report := api.Made{Clients: []api.Client{}, Tokens: []api.Token{}, Deletions: []api.Deletion{},
		Members: []api.Invited{}}
	countIfUnattributed := func(act *fsm.Attribution) {
		if act == nil {
			report.NotKnown++
		}
	}

	times := newLogTimes(r.view)
	for c := range r.view.Clients() {
		// A client has two attributions: who added it (Added), and who last extended its access (Granted).
		countIfUnattributed(c.Acts.Added)
		if matches(c.Acts.Added) || matches(c.Acts.Granted) {
			report.Clients = append(report.Clients, r.clientToWire(c, times))
		}
	}
	for t := range r.view.Tokens() {
		if t.Expires < r.view.Time() {
			continue
		}
		countIfUnattributed(t.Made)
		if matches(t.Made) {
			report.Tokens = append(report.Tokens, tokenToWire(r.view, t))
		}
	}
	for v := range r.view.PendingVersions() { // key versions that are pending deletion
		countIfUnattributed(v.Deleted)
		if !matches(v.Deleted) {
			continue
		}
		if len(report.Deletions) == api.MaxPage {
			report.MoreDeletions++
			continue
		}
		due, _ := r.node.DeletionTime(v)
		deletion := api.Deletion{Key: nameOfVersion(r.view, v), DeleteAt: due.UTC(),
			Deleted: attributionToWire(r.view, v.Deleted)}
		report.Deletions = append(report.Deletions, deletion)
	}
	for _, m := range local.SortedMembers(r.view) {
		if matches(m.Invited) { // the attribution of the member's join token
			report.Members = append(report.Members,
				api.Invited{Name: m.Name, Token: attributionToWire(r.view, m.Invited)})
		}
	}

	slices.SortFunc(report.Clients, func(x, y api.Client) int { return strings.Compare(x.Name, y.Name) })
	slices.SortFunc(report.Deletions, func(x, y api.Deletion) int { return strings.Compare(x.Key, y.Key) })
	addLastingChanges(&report, r.view, matches)
	return report, nil
}

// addLastingChanges adds to report the changes whose author can only be found in the audit records, such as
// a key import or a rotation schedule. It lists up to api.MaxPage changes of each kind, and counts the rest.
func addLastingChanges(report *api.Made, view *fsm.View, matches func(*fsm.Attribution) bool) {
	countByKind := map[string]int{}
	report.MoreChanges = map[string]int{}
	for lasting := range fsm.LastingChanges(view, matches) {
		countByKind[lasting.Effect]++
		if countByKind[lasting.Effect] > api.MaxPage {
			report.MoreChanges[lasting.Effect]++
			continue
		}
		change := api.LastingChange{Kind: lasting.Effect, Target: lasting.Target, Advice: hints.For(lasting.Cause)}
		if lasting.Record != nil { // a rotation schedule is listed even if its audit record has been evicted
			record := audit.RecordToWire(lasting.Record)
			change.Made = attributionToWire(view, &fsm.Attribution{By: lasting.By})
			change.Action, change.At = record.Action, &record.At
		}
		report.Changes = append(report.Changes, change)
	}

	// If older audit records have been evicted, report how far back the list goes.
	for oldest := range view.Audit(0) {
		if oldest.Seq > 1 {
			report.ChangesSince = new(local.FromLogTime(oldest.Time))
		}
		break
	}
}

// acceptChange records that the caller takes over the responsibility for a client or a pending deletion.
func acceptChange(ctx context.Context, r *request, q *api.AcceptRequest) (ack api.Ack, err error) {
	body := &fsm.Accept{}
	switch {
	case (q.Client == "") == (q.Deletion == ""):
		return ack, local.Malformed(`specify exactly one of "client" and "deletion"`)
	case q.Client != "":
		client, err := r.findClient(ctx, q.Client)
		if err != nil {
			return ack, err
		}
		body.Client = client.Fingerprint
	default:
		if body.Key, body.Version, err = keys.SplitVersion(q.Deletion); err != nil {
			return ack, err
		}
	}

	if err := r.propose(ctx, body); err != nil {
		return ack, err
	}
	return api.Ack{Index: r.view.Index()}, nil
}

// formerOperatorWarnings warns of the clients and pending deletions for which a former operator is
// responsible. Each is reported until it is undone or accepted. counts.PendingByFormer is the total number
// of such deletions, so the search for them stops as soon as it has enough names to show.
func formerOperatorWarnings(w *warnings, view *fsm.View, counts api.KeyCounts) {
	var clients, deletions []string
	for c := range view.Clients() {
		if view.ByFormerOperator(c.Acts.Added) || view.ByFormerOperator(c.Acts.Granted) {
			clients = append(clients, c.Name)
		}
	}
	w.addIf(api.TopicFormerOperator, len(clients) > 0, "%s permissions granted by a former operator: %s. %s",
		words.Count(len(clients), "client has", "clients have"), summariseNames(clients, len(clients)),
		hints.For(cause.GrantedByFormer))

	if counts.PendingByFormer == 0 {
		return
	}
	for v := range view.PendingVersions() {
		if view.ByFormerOperator(v.Deleted) {
			deletions = append(deletions, nameOfVersion(view, v))
			if len(deletions) == min(maxNamesInWarning, counts.PendingByFormer) {
				break
			}
		}
	}
	w.addIf(api.TopicFormerOperator, len(deletions) > 0, "%s will be destroyed at a former operator's request: %s. %s",
		words.Count(counts.PendingByFormer, "key version"), summariseNames(deletions, counts.PendingByFormer),
		hints.For(cause.DeletedByFormer))
}

// summariseNames sorts names in place and joins the first few. If total is larger than the number shown,
// it appends "and N more".
func summariseNames(names []string, total int) string {
	slices.Sort(names)
	names = names[:min(len(names), maxNamesInWarning)]
	if total > len(names) {
		return fmt.Sprintf("%s and %d more", strings.Join(names, ", "), total-len(names))
	}
	return strings.Join(names, ", ")
}
