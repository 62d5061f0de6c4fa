package audit

import (
	"bytes"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/subject"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// minFingerprintDigits is the length of the shortest fingerprint prefix that a search accepts.
// A complete fingerprint has 64 hexadecimal digits.
const minFingerprintDigits = 8

// A Filter selects the records that a search returns. The zero value matches all records.
type Filter struct {
	since, until time.Time
	actor, key   string
	actorIsHex   bool     // actor may be a fingerprint prefix
	fingerprints []string // the fingerprints that belong to the name in actor, to match records without a name
	kinds        []string // actions such as "key.create", or prefixes such as "key"
}

// ParseFilter validates the filter parameters of q. It uses view to resolve an actor's name to fingerprints.
func ParseFilter(view *fsm.View, q *api.AuditQuery) (f Filter, err error) {
	if f.since, err = parseTime("since", q.Since); err != nil {
		return f, err
	}
	if f.until, err = parseTime("until", q.Until); err != nil {
		return f, err
	}
	if f.actor = strings.ToLower(q.Actor); f.actor != "" {
		f.actorIsHex = len(f.actor) >= minFingerprintDigits && len(f.actor) <= 64 &&
			strings.Trim(f.actor, "0123456789abcdef") == ""
		if !f.actorIsHex && fsm.ValidateClientName(fsm.RoleUser, f.actor) != nil {
			return f, local.Malformed("actor %.80q: want a name, or %d to 64 digits of a fingerprint",
				q.Actor, minFingerprintDigits)
		}
		f.fingerprints = fingerprintsByName(view, f.actor)
	}
	if f.key = q.Key; f.key != "" && fsm.ValidateKeyName(f.key) != nil {
		return f, local.Malformed("key %.80q: want the name of a key, without a version", q.Key)
	}
	if q.Kind != "" {
		f.kinds = strings.Split(q.Kind, ",")
	}
	malformed := func(kind string) bool {
		return kind == "" || strings.Trim(kind, "abcdefghijklmnopqrstuvwxyz.-") != ""
	}
	if len(q.Kind) > fsm.MaxShortTextLen || slices.ContainsFunc(f.kinds, malformed) {
		return f, local.Malformed(
			"kind %.80q: want actions such as key.create or their first words, with commas between them", q.Kind)
	}
	return f, nil
}

// parseTime parses the value of the named query parameter. An empty value yields the zero time.
func parseTime(name, text string) (time.Time, error) {
	at, err := time.Parse(time.RFC3339, text)
	if err != nil && text != "" {
		return at, local.Malformed("%s %.80q: want a time such as 2026-01-05T10:00:00Z", name, text)
	}
	return at, nil
}

// fingerprintsByName returns the fingerprints of the clients and members with the given name, and of
// all operators who have ever had that name.
func fingerprintsByName(view *fsm.View, name string) (found []string) {
	for set := range view.OperatorChanges(0) {
		for _, o := range set.Set.Operators {
			if o.Name == name {
				found = append(found, o.Fingerprint().String())
			}
		}
	}
	for c := range view.Clients() {
		if c.Name == name {
			found = append(found, c.Fingerprint.String())
		}
	}
	for m := range view.Members() {
		if m.Name == name {
			found = append(found, m.Fingerprint.String())
		}
	}
	slices.Sort(found)
	return slices.Compact(found)
}

// matches reports whether r satisfies every condition of the filter.
func (f *Filter) matches(r *api.AuditRecord) bool {
	action := r.Action
	if action == subject.ActionMore { // a continuation record also matches the action that it continues
		action = subject.Value(r.Detail, subject.ContinuedAction)
	}
	target, _, _ := strings.Cut(r.Target, "@") // strip the key version
	targetsKey := target == f.key && strings.HasPrefix(action, "key.")
	hasKind := func(kind string) bool { return r.Action == kind || strings.HasPrefix(action+".", kind+".") }
	return f.matchesTime(r.At) &&
		(f.actor == "" || f.matchesActor(r, action)) &&
		(f.key == "" || targetsKey || subject.Value(r.Detail, subject.Key) == f.key) &&
		(f.kinds == nil || slices.ContainsFunc(f.kinds, hasKind))
}

func (f *Filter) matchesTime(at time.Time) bool {
	return !at.Before(f.since) && (f.until.IsZero() || at.Before(f.until))
}

// matchesActor reports whether f.actor is the record's actor, or requested the ceremony that it opens.
func (f *Filter) matchesActor(r *api.AuditRecord, action string) bool {
	isActor := func(name, fingerprint string) bool {
		return name == f.actor ||
			(f.actorIsHex && strings.HasPrefix(fingerprint, f.actor)) ||
			(name == "" && slices.Contains(f.fingerprints, fingerprint))
	}
	name, fingerprint, _ := strings.Cut(subject.Value(r.Detail, subject.Requester), ":")
	return isActor(r.ActorName, r.Actor) || (action == "ceremony.open" && isActor(name, fingerprint))
}

// mayMatch is a prefilter for a line of a segment file, and is much faster than decoding the line.
// It returns false for most records that do not match. The others must be checked with matches.
func (f *Filter) mayMatch(line []byte) bool {
	has := func(text string) bool { return bytes.Contains(line, []byte(text)) }
	hasSearchTerms := has(f.key) &&
		(has(f.actor) || slices.ContainsFunc(f.fingerprints, has)) &&
		(f.kinds == nil || slices.ContainsFunc(f.kinds, has))
	if !hasSearchTerms {
		return false
	}
	_, rest, _ := bytes.Cut(line, []byte(`"at":"`))
	text, _, _ := bytes.Cut(rest, []byte(`"`))
	var at time.Time
	return at.UnmarshalText(text) != nil || f.matchesTime(at)
}
