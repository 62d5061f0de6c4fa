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

const (
	fingerprintDigits    = 64 // the length of a complete fingerprint in hexadecimal
	minFingerprintDigits = 8  // the length of the shortest fingerprint prefix that a search accepts
)

// A Filter selects the audit records that a search returns. The zero value matches all records.
//
// A record has an actor (who made the change), an action such as "key.create", a target and a detail.
// The detail contains name=value attributes, which [subject.Value] looks up. Attributes that do not fit
// in one record follow in continuation records, whose action is [subject.ActionMore]. A record always has
// its actor's fingerprint, but older records do not have the actor's name.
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
	f.actor = strings.ToLower(q.Actor)
	if f.actor != "" {
		f.actorIsHex = len(f.actor) >= minFingerprintDigits && len(f.actor) <= fingerprintDigits &&
			strings.Trim(f.actor, "0123456789abcdef") == ""
		if !f.actorIsHex && fsm.ValidateClientName(fsm.RoleUser, f.actor) != nil {
			return f, local.Malformed("actor %.80q must be a name, or %d to 64 hex digits of a fingerprint",
				q.Actor, minFingerprintDigits)
		}
		f.fingerprints = fingerprintsByName(view, f.actor)
	}
	f.key = q.Key
	if f.key != "" && fsm.ValidateKeyName(f.key) != nil {
		return f, local.Malformed("key %.80q must be a key name without a version", q.Key)
	}
	if q.Kind != "" {
		f.kinds = strings.Split(q.Kind, ",")
	}
	malformed := func(kind string) bool {
		return kind == "" || strings.Trim(kind, "abcdefghijklmnopqrstuvwxyz.-") != ""
	}
	if len(q.Kind) > fsm.MaxShortTextLen || slices.ContainsFunc(f.kinds, malformed) {
		return f, local.Malformed(
			"kind %.80q must be a comma-separated list of actions (such as key.create) "+
				"or groups of actions (such as key)", q.Kind)
	}
	return f, nil
}

// parseTime parses the value of the named query parameter. An empty value yields the zero time.
func parseTime(name, text string) (time.Time, error) {
	at, err := time.Parse(time.RFC3339, text)
	if err != nil && text != "" {
		return at, local.Malformed("%s %.80q must be a time such as 2026-01-05T10:00:00Z", name, text)
	}
	return at, nil
}

// fingerprintsByName returns the fingerprints of the clients and members with the given name, and of
// all operators who have ever had that name.
func fingerprintsByName(view *fsm.View, name string) (found []string) {
	for change := range view.OperatorChanges(0) { // every version of the operator set
		for _, o := range change.Set.Operators {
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
	switch {
	case !f.matchesTime(r.At):
		return false
	case f.actor != "" && !f.matchesActor(r, action):
		return false
	case f.key != "" && !f.matchesKey(r, action):
		return false
	}
	// The appended dots make a kind match whole words only: "key" matches "key.create", but "ke" does not.
	hasKind := func(kind string) bool { return r.Action == kind || strings.HasPrefix(action+".", kind+".") }
	return f.kinds == nil || slices.ContainsFunc(f.kinds, hasKind)
}

// matchesKey reports whether f.key is the target of an action on a key, or is named in the record's detail.
func (f *Filter) matchesKey(r *api.AuditRecord, action string) bool {
	target, _, _ := strings.Cut(r.Target, "@") // strip the key version
	targetsKey := target == f.key && strings.HasPrefix(action, "key.")
	return targetsKey || subject.Value(r.Detail, subject.Key) == f.key
}

func (f *Filter) matchesTime(at time.Time) bool {
	return !at.Before(f.since) && (f.until.IsZero() || at.Before(f.until))
}

// matchesActor reports whether f.actor is the record's actor. A record that opens a ceremony also matches
// the ceremony's requester, whom its detail identifies as "NAME:FINGERPRINT".
func (f *Filter) matchesActor(r *api.AuditRecord, action string) bool {
	isActor := func(name, fingerprint string) bool {
		matchesPrefix := f.actorIsHex && strings.HasPrefix(fingerprint, f.actor)
		matchesUnnamed := name == "" && slices.Contains(f.fingerprints, fingerprint)
		return name == f.actor || matchesPrefix || matchesUnnamed
	}
	name, fingerprint, _ := strings.Cut(subject.Value(r.Detail, subject.Requester), ":")
	return isActor(r.ActorName, r.Actor) || (action == "ceremony.open" && isActor(name, fingerprint))
}

// mayMatch is a prefilter for a record that is stored as a line of JSON, and is much faster than decoding
// the line. It returns false for most records that do not match. The others must be checked with matches.
func (f *Filter) mayMatch(line []byte) bool {
	// An unset key or actor is the empty string, which every line contains.
	contains := func(text string) bool { return bytes.Contains(line, []byte(text)) }
	switch {
	case !contains(f.key):
		return false
	case !contains(f.actor) && !slices.ContainsFunc(f.fingerprints, contains):
		return false
	case f.kinds != nil && !slices.ContainsFunc(f.kinds, contains):
		return false
	}
	_, rest, _ := bytes.Cut(line, []byte(`"at":"`))
	timestamp, _, _ := bytes.Cut(rest, []byte(`"`))
	var at time.Time
	if err := at.UnmarshalText(timestamp); err != nil {
		return true // leave a malformed line to the decoder
	}
	return f.matchesTime(at)
}
