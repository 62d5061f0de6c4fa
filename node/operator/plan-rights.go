package operator

import (
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// clientRights are what a client may do, and until when.
type clientRights struct {
	Prefixes []string    `json:"prefixes,omitempty"`
	Verbs    []api.Verb  `json:"verbs,omitempty"`
	Limits   []api.Limit `json:"limits,omitempty"`
	EndsAt   *time.Time  `json:"ends_at,omitempty"` // in whole milliseconds; nil is never
}

// Equal reports whether both allow the same in the same words, or both are nil.
func (r *clientRights) Equal(other *clientRights) bool {
	if r == nil || other == nil {
		return r == other
	}
	return r.sameAccess(other) && len(changedLimits(r, other)) == 0
}

// Reaches reports whether a limit covers a key that these rights allow to use.
func (r *clientRights) Reaches(l api.Limit) bool {
	return verbSet(r.Verbs)&fsm.KeyVerbs != 0 && slices.ContainsFunc(r.Prefixes, func(prefix string) bool {
		return strings.HasPrefix(l.Keys, prefix) || limitCovers(l, prefix)
	})
}

func (r *clientRights) sameAccess(other *clientRights) bool {
	return sameSet(r.Prefixes, other.Prefixes) && verbSet(r.Verbs) == verbSet(other.Verbs) && r.sameEnd(other)
}

func (r *clientRights) sameEnd(other *clientRights) bool {
	return !r.outlasts(other) && !other.outlasts(r)
}

func (r *clientRights) outlasts(other *clientRights) bool {
	return other.EndsAt != nil && (r.EndsAt == nil || r.EndsAt.After(*other.EndsAt))
}

func (r *clientRights) covers(name string) bool {
	return slices.ContainsFunc(r.Prefixes, func(prefix string) bool { return strings.HasPrefix(name, prefix) })
}

// exceeds reports whether r has a verb or a key that other lacks, or ends later.
func (r *clientRights) exceeds(other *clientRights) bool {
	return verbSet(r.Verbs)&^verbSet(other.Verbs) != 0 || r.outlasts(other) ||
		slices.ContainsFunc(r.Prefixes, func(prefix string) bool { return !other.covers(prefix) })
}

// exceedsOn reports whether r may allow a use of a key that other refuses.
func (r *clientRights) exceedsOn(key string, other *clientRights) bool {
	stricter := func(l api.Limit) bool { return limitCovers(l, key) && !limitWithin(r.limit(l.Keys), l) }
	onKey := &clientRights{Prefixes: []string{key}, Verbs: r.Verbs, EndsAt: r.EndsAt}
	return r.covers(key) && (onKey.exceeds(other) || slices.ContainsFunc(other.Limits, stricter))
}

// restrictedBy returns r with those changes towards next that only restrict, as far as nodes accept the result.
func (r *clientRights) restrictedBy(next *clientRights) *clientRights {
	kept := &clientRights{Verbs: verbList(verbSet(r.Verbs) & verbSet(next.Verbs)), Limits: slices.Clone(r.Limits)}
	kept.Prefixes = sortedSet(slices.DeleteFunc(slices.Concat(r.Prefixes, next.Prefixes),
		func(prefix string) bool { return !r.covers(prefix) || !next.covers(prefix) }))
	if len(kept.Prefixes) == 0 || len(kept.Prefixes) > fsm.MaxPrefixes || len(kept.Verbs) == 0 {
		return r
	}
	if kept.EndsAt = r.EndsAt; r.outlasts(next) {
		kept.EndsAt = next.EndsAt
	}
	for _, l := range next.Limits {
		i := slices.IndexFunc(kept.Limits, func(old api.Limit) bool { return old.Keys == l.Keys })
		if i >= 0 && limitWithin(l, kept.Limits[i]) {
			kept.Limits[i] = l
		} else if i < 0 && kept.Reaches(l) && len(kept.Limits) < fsm.MaxUseLimits {
			kept.Limits = append(kept.Limits, l)
		}
	}
	return kept
}

func sortedSet(texts []string) []string { return slices.Compact(slices.Sorted(slices.Values(texts))) }

// limit returns the limit on some keys, which restricts nothing if there is none.
func (r *clientRights) limit(keys string) api.Limit {
	if i := slices.IndexFunc(r.Limits, func(l api.Limit) bool { return l.Keys == keys }); i >= 0 {
		return r.Limits[i]
	}
	return api.Limit{Keys: keys}
}

func limitKeys(a, b *clientRights) (keys []string) {
	for _, l := range slices.Concat(a.Limits, b.Limits) {
		keys = append(keys, l.Keys)
	}
	return sortedSet(keys)
}

// changedLimits returns the new value of each limit that differs.
func changedLimits(before, after *clientRights) (changed []api.Limit) {
	for _, keys := range limitKeys(before, after) {
		if old, next := before.limit(keys), after.limit(keys); !limitWithin(old, next) || !limitWithin(next, old) {
			changed = append(changed, next)
		}
	}
	return changed
}

func limitCovers(l api.Limit, key string) bool { return (&fsm.UseLimit{Keys: l.Keys}).Covers(key) }

// limitWithin reports whether l is at least as strict as other. Different periods or hours are not compared.
func limitWithin(l, other api.Limit) bool {
	return (other.Count == 0 || l.Count != 0 && l.Count <= other.Count && l.PerSeconds == other.PerSeconds) &&
		(other.Hours == nil || l.Hours != nil && l.Hours.String() == other.Hours.String())
}
