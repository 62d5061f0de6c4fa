package fsm

import (
	"iter"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// A LastingChange is a change that remains in effect when the operator responsible for it is removed,
// such as an imported key or a rotation schedule. The remaining operators can review these changes,
// and undo those that they do not want.
//
// A kind of lasting change is called an effect. Each [lastingEffect] lists the actions by which audit
// records show such a change, and can have a function that checks whether the change still applies.
type LastingChange struct {
	Effect string       // the name of the kind of change (see [lastingEffect]), such as "schedule"
	Target string       // what was changed, such as the name of a key or a client
	Cause  cause.Kind   // selects the advice on what to do if the change is unwanted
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
		// settled contains the changes whose older records must be skipped, because a newer record was
		// yielded or has superseded them.
		settled := map[effectOnTarget]bool{}

		for _, record := range slices.Backward(slices.Collect(v.Audit(0 /* from */))) {
			effect := effects[record.Action]
			if effect == nil || effect.name == "" {
				continue // only effects with a name are reported
			}
			id := effectOnTarget{effect, record.Target}
			if settled[id] {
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
				Cause:  effect.cause,
				Record: record,
				By:     author,
			}
			if !yield(change) {
				return
			}
		}
		v.yieldUnauditedSchedules(settled, yield)
	}
}

// An effectOnTarget identifies a lasting change, such as the rotation schedule of one key.
type effectOnTarget struct {
	effect *lastingEffect
	target string
}

// yieldUnauditedSchedules yields a change without an author for each rotation schedule that is not in
// audited, the set of changes for which an audit record was found.
func (v *View) yieldUnauditedSchedules(audited map[effectOnTarget]bool, yield func(LastingChange) bool) {
	for schedule := range scanRows[*Schedule](v, TableSchedules, byPrimaryKey, "" /* start */) {
		key, ok := v.KeyByID(schedule.Key)
		if !ok || audited[effectOnTarget{effectKeySchedule, key.Name}] {
			continue
		}
		change := LastingChange{Effect: effectKeySchedule.name, Target: key.Name, Cause: effectKeySchedule.cause}
		if !yield(change) {
			return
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
	v.addRemovedClientAuthors(authors)
	return authors
}

// addRemovedClientAuthors extends authors with the removed clients that one of the authors had added or
// changed, and that acted afterwards. Otherwise an operator could hide a change by adding a client,
// making the change as that client, and removing the client again.
//
// The rows of those clients are gone, so the function reads the audit records, oldest first.
func (v *View) addRemovedClientAuthors(authors map[string]Author) {
	// clientNames has the clients that an author has added or changed so far, by hexadecimal fingerprint.
	clientNames := map[string]string{}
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
}
