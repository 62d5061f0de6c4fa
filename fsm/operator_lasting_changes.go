package fsm

import (
	"iter"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// A LastingChange is a change that remains in effect when the operator responsible for it is removed,
// such as an imported key or a rotation schedule. The remaining operators can review these changes,
// and undo those that they do not want.
type LastingChange struct {
	Effect string       // the name of the kind of change (see [lastingEffect]), such as "schedule"
	Target string       // what was changed, such as the name of a key or a client
	Advice string       // what to do if the change is unwanted
	Record *AuditRecord // the audit record of the change, or nil if there is none
	By     Author       // the operator or client that made the change; zero if Record is nil
}

// LastingChanges iterates, newest first, over the lasting changes made by certain operators and by
// the clients that those operators are responsible for. The function matches selects the operators:
// it reports whether an attribution, which may be nil, refers to one of them. If it selects nobody,
// nothing is yielded.
//
// Each combination of effect and target is yielded at most once. Some changes, such as the addition
// of a client, are omitted, because the [Attribution] in their own row identifies the operator.
//
// The changes are found in the audit records of the state. Old records are evicted, so old changes
// are missed, and an operator could hide a change by flooding the audit log. That must not work for a
// rotation schedule, which continues to act by itself. The schedules that have no audit record are
// therefore yielded too, at the end, although their authors are unknown.
func LastingChanges(v *View, matches func(*Attribution) bool) iter.Seq[LastingChange] {
	return func(yield func(LastingChange) bool) {
		authors := v.matchingAuthors(matches)
		effects := effectsByAction() // maps the action of an audit record to its kind of lasting change
		if len(authors) == 0 {
			return
		}
		type changeKey struct {
			effect *lastingEffect
			target string
		}
		settled := map[changeKey]bool{} // changes whose older records are irrelevant

		for _, record := range slices.Backward(slices.Collect(v.Audit(0 /* from */))) {
			effect := effects[record.Action]
			id := changeKey{effect, record.Target}
			if effect == nil || effect.name == "" || settled[id] { // effects without a name are not listed
				continue
			}
			if effect.newestOnly {
				// Each change of this kind replaces the previous one to the same target. The older records
				// are therefore irrelevant, even if this one is not by a selected author.
				settled[id] = true
			}
			author, ok := authors[record.requesterFingerprint()]
			if !ok {
				continue
			}
			if effect.stillApplies != nil && !effect.stillApplies(v, record) {
				continue
			}
			settled[id] = true
			change := LastingChange{
				Effect: effect.name,
				Target: record.Target,
				Advice: effect.advice,
				Record: record,
				By:     author,
			}
			if !yield(change) {
				return
			}
		}

		// Yield the schedules for which the loop above found no audit record.
		for schedule := range scanRows[*Schedule](v, TableSchedules, byPrimaryKey, "" /* start */) {
			key, ok := v.KeyByID(schedule.Key)
			if !ok || settled[changeKey{effectKeySchedule, key.Name}] {
				continue
			}
			change := LastingChange{Effect: effectKeySchedule.name, Target: key.Name, Advice: effectKeySchedule.advice}
			if !yield(change) {
				return
			}
		}
	}
}

// requesterFingerprint returns the fingerprint, in hexadecimal, of whoever requested the change that
// r records. That is normally the record's actor. In a ceremony, however, the actor merely performed
// the last step. From the command version [auditAttrsSince] on, the record of such a change names the
// requester in an attribute of the form "name:fingerprint".
func (r *AuditRecord) requesterFingerprint() string {
	// subject.Value extracts an attribute from the record's detail, and returns "" if it is absent.
	if _, fingerprint, ok := strings.Cut(subject.Value(r.Detail, subject.Requester), ":"); ok {
		return fingerprint
	}
	return r.Actor.Who.String()
}

// matchingAuthors returns the authors whose changes [LastingChanges] reports, keyed by hexadecimal
// fingerprint. They are:
//
//   - the past and present operators that matches selects;
//   - the current clients for whose addition or access such an operator is responsible;
//   - the removed clients that an author added or changed, as far as the audit records show.
func (v *View) matchingAuthors(matches func(*Attribution) bool) map[string]Author {
	authors := map[string]Author{}
	for record := range v.OperatorChanges(1) { // operator sets are numbered from 1
		for _, operator := range record.Set.Operators {
			author := Author{Fingerprint: operator.Fingerprint(), Name: operator.Name, Role: AuthorRoleOperator}
			if matches(&Attribution{By: author}) {
				authors[author.Fingerprint.String()] = author
			}
		}
	}
	for c := range v.Clients() {
		if matches(c.Acts.Added) || matches(c.Acts.Granted) {
			authors[c.Fingerprint.String()] = Author{Fingerprint: c.Fingerprint, Name: c.Name, Role: AuthorRoleClient}
		}
	}

	// Removing a client must not hide what it did, so find the removed clients in the audit records,
	// oldest first. A record in which an author adds or changes a client puts that client in
	// clientNames. If the client is the actor of a later record and no longer exists, it becomes an
	// author too.
	clientNames := map[string]string{} // by hexadecimal fingerprint
	for record := range v.Audit(0 /* from */) {
		actor := record.Actor.Who.String()
		// A removed client's key may later have become an operator's. What it did in that role does
		// not count as the client's.
		if name, ok := clientNames[actor]; ok && subject.Value(record.Detail, "actor_role") != AuthorRoleOperator {
			if _, exists := v.Client(record.Actor.Who); !exists {
				authors[actor] = Author{Fingerprint: record.Actor.Who, Name: name, Role: AuthorRoleClient}
			}
		}
		if _, ok := authors[actor]; ok && (record.Action == "client add" || record.Action == "client set") {
			clientNames[subject.Value(record.Detail, "fingerprint")] = record.Target
		}
	}
	return authors
}
