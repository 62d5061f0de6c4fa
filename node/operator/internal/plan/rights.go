package plan

import (
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// Rights are what a client may do, and until when.
type Rights struct {
	Prefixes []string    `json:"prefixes,omitempty"`
	Verbs    []api.Verb  `json:"verbs,omitempty"`
	Limits   []api.Limit `json:"limits,omitempty"`
	EndsAt   *time.Time  `json:"ends_at,omitempty"` // in whole milliseconds; nil is never
}

// Equal reports whether both allow the same in the same words, or both are nil.
func (r *Rights) Equal(other *Rights) bool {
	if r == nil || other == nil {
		return r == other
	}
	return r.sameAccess(other) && len(ChangedLimits(r, other)) == 0
}

// Reaches reports whether a limit covers a key that these rights allow to use.
func (r *Rights) Reaches(l api.Limit) bool {
	return wire.VerbSet(r.Verbs)&fsm.KeyVerbs != 0 && slices.ContainsFunc(r.Prefixes, func(prefix string) bool {
		return strings.HasPrefix(l.Keys, prefix) || LimitCovers(l, prefix)
	})
}

func (r *Rights) sameAccess(other *Rights) bool {
	return wire.SameSet(r.Prefixes, other.Prefixes) && wire.VerbSet(r.Verbs) == wire.VerbSet(other.Verbs) && r.SameEnd(other)
}

func (r *Rights) SameEnd(other *Rights) bool {
	return !r.outlasts(other) && !other.outlasts(r)
}

func (r *Rights) outlasts(other *Rights) bool {
	return other.EndsAt != nil && (r.EndsAt == nil || r.EndsAt.After(*other.EndsAt))
}

func (r *Rights) Covers(name string) bool {
	return slices.ContainsFunc(r.Prefixes, func(prefix string) bool { return strings.HasPrefix(name, prefix) })
}

// Exceeds reports whether r has a verb or a key that other lacks, or ends later.
func (r *Rights) Exceeds(other *Rights) bool {
	return wire.VerbSet(r.Verbs)&^wire.VerbSet(other.Verbs) != 0 || r.outlasts(other) ||
		slices.ContainsFunc(r.Prefixes, func(prefix string) bool { return !other.Covers(prefix) })
}

// ExceedsOn reports whether r may allow a use of a key that other refuses.
func (r *Rights) ExceedsOn(key string, other *Rights) bool {
	stricter := func(l api.Limit) bool { return LimitCovers(l, key) && !limitWithin(r.Limit(l.Keys), l) }
	onKey := &Rights{Prefixes: []string{key}, Verbs: r.Verbs, EndsAt: r.EndsAt}
	return r.Covers(key) && (onKey.Exceeds(other) || slices.ContainsFunc(other.Limits, stricter))
}

// RestrictedBy returns r with those changes towards next that only restrict, as far as nodes accept the result.
func (r *Rights) RestrictedBy(next *Rights) *Rights {
	kept := &Rights{Verbs: wire.VerbList(wire.VerbSet(r.Verbs) & wire.VerbSet(next.Verbs)), Limits: slices.Clone(r.Limits)}
	kept.Prefixes = sortedSet(slices.DeleteFunc(slices.Concat(r.Prefixes, next.Prefixes),
		func(prefix string) bool { return !r.Covers(prefix) || !next.Covers(prefix) }))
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

// Limit returns the limit on some keys, which restricts nothing if there is none.
func (r *Rights) Limit(keys string) api.Limit {
	if i := slices.IndexFunc(r.Limits, func(l api.Limit) bool { return l.Keys == keys }); i >= 0 {
		return r.Limits[i]
	}
	return api.Limit{Keys: keys}
}

func limitKeys(a, b *Rights) (keys []string) {
	for _, l := range slices.Concat(a.Limits, b.Limits) {
		keys = append(keys, l.Keys)
	}
	return sortedSet(keys)
}

// ChangedLimits returns the new value of each limit that differs.
func ChangedLimits(before, after *Rights) (changed []api.Limit) {
	for _, keys := range limitKeys(before, after) {
		if old, next := before.Limit(keys), after.Limit(keys); !limitWithin(old, next) || !limitWithin(next, old) {
			changed = append(changed, next)
		}
	}
	return changed
}

func LimitCovers(l api.Limit, key string) bool { return (&fsm.UseLimit{Keys: l.Keys}).Covers(key) }

// limitWithin reports whether l is at least as strict as other. Different periods or hours are not compared.
func limitWithin(l, other api.Limit) bool {
	return (other.Count == 0 || l.Count != 0 && l.Count <= other.Count && l.PerSeconds == other.PerSeconds) &&
		(other.Hours == nil || l.Hours != nil && l.Hours.String() == other.Hours.String())
}
