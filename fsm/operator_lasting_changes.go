package fsm

import (
	"iter"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// LastingChange is a change that outlasts the removal of the operator who is responsible for it.
type LastingChange struct {
	Effect string // such as "schedule"
	Target string
	Advice string       // what to do if the change is not wanted
	Record *AuditRecord // nil if it is not known who made the change
	By     Author       // the operator, or a client of the operator
}

// LastingChanges yields the lasting changes by the operators whose acts theirs accepts, and by their clients, the newest first.
// It leaves out what has an operator's [Act] in its row.
//
// It reads the audit records of the state, so it misses what was done before the oldest one. A schedule goes on acting
// by itself, and must not be hidden by many later changes: those without a record come last, whoever set them.
func LastingChanges(v *View, theirs func(*Attribution) bool) iter.Seq[LastingChange] {
	return func(yield func(LastingChange) bool) {
		authors, effects := v.matchingAuthors(theirs), effectsByAction()
		if len(authors) == 0 {
			return
		}
		type change struct {
			effect *lastingEffect
			target string
		}
		seen := map[change]bool{}
		for _, r := range slices.Backward(slices.Collect(v.Audit(0))) {
			e := effects[r.Action]
			if e == nil || e.name == "" || seen[change{e, r.Target}] {
				continue
			}
			by, ok := authors[r.requesterFingerprint()]
			listed := ok && (e.stillApplies == nil || e.stillApplies(v, r))
			seen[change{e, r.Target}] = listed || e.newestOnly
			if listed && !yield(LastingChange{Effect: e.name, Target: r.Target, Advice: e.advice, Record: r, By: by}) {
				return
			}
		}
		for s := range scanRows[*Schedule](v, TableSchedules, byPrimaryKey, "") {
			key, ok := v.KeyByID(s.Key)
			if ok && !seen[change{effectKeySchedule, key.Name}] && !yield(LastingChange{Effect: effectKeySchedule.name, Target: key.Name, Advice: effectKeySchedule.advice}) {
				return
			}
		}
	}
}

// requesterFingerprint returns the fingerprint of whoever asked for a change. The actor of a ceremony's record only did its last step.
func (r *AuditRecord) requesterFingerprint() string {
	if _, fingerprint, ok := strings.Cut(subject.Value(r.Detail, subject.Asker), ":"); ok {
		return fingerprint
	}
	return r.Actor.Who.String()
}

// matchingAuthors returns, by fingerprint, the operators whose acts theirs accepts, and the clients that have or had rights from them.
func (v *View) matchingAuthors(theirs func(*Attribution) bool) map[string]Author {
	authors := map[string]Author{}
	for record := range v.OperatorChanges(1) {
		for _, o := range record.Set.Operators {
			if by := (Author{Fingerprint: o.Fingerprint(), Name: o.Name, Role: AuthorRoleOperator}); theirs(&Attribution{By: by}) {
				authors[by.Fingerprint.String()] = by
			}
		}
	}
	for c := range v.Clients() {
		if theirs(c.Acts.Added) || theirs(c.Acts.Granted) {
			authors[c.Fingerprint.String()] = Author{Fingerprint: c.Fingerprint, Name: c.Name, Role: AuthorRoleClient}
		}
	}
	added := map[string]string{} // names by fingerprint: the removal of a client must not hide what it did
	for r := range v.Audit(0) {
		actor := r.Actor.Who.String()
		if name, ok := added[actor]; ok && subject.Value(r.Detail, "actor_role") != AuthorRoleOperator {
			if _, stays := v.Client(r.Actor.Who); !stays {
				authors[actor] = Author{Fingerprint: r.Actor.Who, Name: name, Role: AuthorRoleClient}
			}
		}
		if _, ok := authors[actor]; ok && (r.Action == "client add" || r.Action == "client set") {
			added[subject.Value(r.Detail, "fingerprint")] = r.Target
		}
	}
	return authors
}
