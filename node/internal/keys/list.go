package keys

import (
	"iter"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Filter selects keys.
type Filter struct {
	Prefix string // of the names
	After  string // the last name of the previous page
	Limit  int    // of a page: see local.ResolvePageLimit
	Label  string // NAME or NAME=VALUE
	Older  bool   // only keys with a version that is older than the DKEK
	// Client, unless it is zero, selects the keys whose policy names this fingerprint.
	Client dkek.Fingerprint
}

// Get returns the key and the version that NAME or NAME@VERSION means in a state. It checks rights
// first, so that a caller without them does not learn whether the key exists.
func (k *Keys) Get(view *fsm.View, caller local.Caller, ref string) (*fsm.Key, *fsm.Version, error) {
	name, _, err := SplitVersion(ref)
	if err != nil {
		return nil, nil, err
	}
	if err := k.node.Authorise(view, caller, fsm.List, name); err != nil {
		return nil, nil, err
	}
	key, version, err := FindVersion(view, ref)
	if client, ok := view.Client(caller.Fingerprint); err == nil && ok && client.Role == fsm.RoleUser {
		k.LastUses.LookedUp(caller, key.Name, version)
	}
	return key, version, err
}

// List returns a page of [Keys.Visible], and the After of the next page, which is empty at the end.
// unconfirmed says why no majority has confirmed the state, or is nil. An empty page of such a state is
// refused, since it would say that there are no such keys.
func (k *Keys) List(view *fsm.View, unconfirmed error, caller local.Caller, filter Filter) (page []*fsm.Key, next string, err error) {
	limit, err := local.ResolvePageLimit(filter.Limit)
	if err != nil {
		return nil, "", err
	}
	if caller.Kind == local.CallerSocket {
		return nil, "", k.node.Authorise(view, caller, fsm.List, "")
	}
	for key := range k.Visible(view, caller, filter) {
		if len(page) == limit {
			return page, page[limit-1].Name, nil
		}
		page = append(page, key)
	}
	if len(page) == 0 && unconfirmed != nil {
		return nil, "", local.UnconfirmedError(local.NotFound("there are no such keys"), unconfirmed)
	}
	return page, "", nil
}

// Visible yields the keys of a state that a filter selects and a caller may see, sorted by name. It
// ignores the filter's limit.
func (k *Keys) Visible(view *fsm.View, caller local.Caller, filter Filter) iter.Seq[*fsm.Key] {
	return func(yield func(*fsm.Key) bool) {
		for _, prefix := range visiblePrefixes(view, caller, filter.Prefix) {
			keys := view.Keys(prefix, filter.After)
			if name, value, exact := strings.Cut(filter.Label, "="); exact {
				keys = view.KeysWith(fsm.Label{Key: name, Value: value}, prefix, filter.After)
			}
			if filter.Client != (dkek.Fingerprint{}) {
				keys = view.KeysNaming(filter.Client, prefix, filter.After)
			}
			for key := range keys {
				if k.node.Authorise(view, caller, fsm.List, key.Name) == nil && filter.matches(view, key) && !yield(key) {
					return
				}
			}
		}
	}
}

// visiblePrefixes returns the prefixes of all names that the caller can see, limited to names that
// begin with prefix. They are sorted, and none is within another. So the list of a user with
// few keys need not go through all keys.
func visiblePrefixes(view *fsm.View, caller local.Caller, prefix string) []string {
	client, ok := view.Client(caller.Fingerprint)
	if !ok || caller.Kind != local.CallerClient || client.Role == fsm.RoleAuditor {
		return []string{prefix}
	}
	return clientVisiblePrefixes(view, client, prefix)
}

func clientVisiblePrefixes(view *fsm.View, client *fsm.Client, prefix string) (outermost []string) {
	if client.Role == fsm.RoleUser && client.Verbs&fsm.List == 0 {
		return nil
	}
	var all []string
	granted := client.Prefixes
	if client.Role == fsm.RoleApprover {
		for rule := range view.NewestRules() {
			if rule.Names(client.Fingerprint) {
				granted = append(granted, rule.Name)
			}
		}
	}
	for _, own := range granted {
		switch {
		case strings.HasPrefix(own, prefix):
			all = append(all, own)
		case strings.HasPrefix(prefix, own):
			return []string{prefix}
		}
	}
	slices.Sort(all)
	for _, own := range all {
		if n := len(outermost); n == 0 || !strings.HasPrefix(own, outermost[n-1]) {
			outermost = append(outermost, own)
		}
	}
	return outermost
}

func (f Filter) matches(view *fsm.View, key *fsm.Key) bool {
	if has := matchesLabel(key, f.Label); !has || !f.Older {
		return has
	}
	for v := range view.Versions(key.ID) {
		if view.IsOlder(v) {
			return true
		}
	}
	return false
}

// matchesLabel reports whether a key has a label NAME, or NAME=VALUE. Every key has the empty one.
func matchesLabel(key *fsm.Key, want string) bool {
	name, value, exact := strings.Cut(want, "=")
	return want == "" || slices.ContainsFunc(key.Labels, func(l fsm.Label) bool { return l.Key == name && (!exact || l.Value == value) })
}
