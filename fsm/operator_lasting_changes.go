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
	Effect string       // the kind of change, such as "schedule"
	Target string       // what was changed, such as the name of a key or a client
	Advice string       // what to do if the change is unwanted
	Record *AuditRecord // the audit record of the change, or nil if there is none
	By     Author       // the operator or client that made the change; zero if Record is nil
}

// LastingChanges iterates, newest first, over the lasting changes made by certain operators and by the
// clients that they are responsible for. The function matches selects the operators: it reports
// whether an attribution, which may be nil, refers to one of them.
//
// Each combination of effect and target is yielded at most once. Some changes, such as the addition of
// a client, are omitted, because the [Attribution] in their own row identifies the operator.
//
// The changes are found in the audit records of the state, so those older than the oldest retained
// record are missed. Rotation schedules are an exception. They continue to act by themselves, and an
// operator must not be able to hide one by flooding the audit log. Schedules without an audit record
// are therefore yielded last, whoever set them, unless matches selects nobody at all.
func LastingChanges(v *View, matches func(*Attribution) bool) iter.Seq[LastingChange] {
	return func(yield func(LastingChange) bool) {
		authors := v.matchingAuthors(matches)
		effects := effectsByAction()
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
				settled[id] = true // this record overrides the older ones, whoever caused it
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

// requesterFingerprint returns the fingerprint, in hexadecimal, of whoever requested the change that r
// records. That is normally the record's actor. In a ceremony, however, the actor merely performed the
// last step. From [auditAttrsSince] on, an attribute of the form "name:fingerprint" then identifies the
// requester. subject.Value extracts an attribute from the record's detail, and returns "" if it is absent.
func (r *AuditRecord) requesterFingerprint() string {
	if _, fingerprint, ok := strings.Cut(subject.Value(r.Detail, subject.Requester), ":"); ok {
		return fingerprint
	}
	return r.Actor.Who.String()
}

// matchingAuthors returns the past and present operators that matches selects, and the clients whose
// [ClientActs] it selects. It adds the removed clients that, according to the retained audit records,
// those operators added or changed. The map is keyed by hexadecimal fingerprint.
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

	// Removing a client must not hide what it did, so find the removed clients in the audit records.
	clientNames := map[string]string{} // by fingerprint, for the clients that an author added or changed
	for record := range v.Audit(0 /* from */) {
		actor := record.Actor.Who.String()
		// The role matters because a removed client's key may later have become an operator's.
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
