package keys

import (
	"iter"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A Filter selects the keys to list. A key must meet all the criteria that are not zero.
type Filter struct {
	Prefix string // the key's name must begin with Prefix
	After  string // the key's name must sort after After, the last name of the previous page
	Limit  int    // the maximum number of keys on a page; 0 selects the default
	Label  string // the key must have this label, written as NAME or NAME=VALUE

	// Older selects keys with a version that an earlier DKEK wraps, or may once have wrapped. See
	// [fsm.View.IsOlder].
	Older bool

	// Client selects keys that are restricted to specific clients, of which this is one.
	Client dkek.Fingerprint
}

// Get returns the key and the version in view that ref denotes. ref is NAME@VERSION, or NAME for the
// newest version. Get checks the caller's permission first, so that an unauthorised caller cannot
// learn whether the key exists.
func (k *Keys) Get(view *fsm.View, caller local.Caller, ref string) (*fsm.Key, *fsm.Version, error) {
	name, _, err := SplitVersion(ref)
	if err != nil {
		return nil, nil, err
	}
	if err := k.node.Authorise(view, caller, fsm.List, name); err != nil {
		return nil, nil, err
	}
	key, version, err := FindVersion(view, ref)
	if err != nil {
		return key, version, err
	}
	if client, ok := view.Client(caller.Fingerprint); ok && client.Role == fsm.RoleUser {
		// An operator should be able to see that a client still needs a version that is pending deletion.
		// An agent (a client that serves keys to applications) looks a key up first, and attempts no
		// operation with such a version, so the lookup is the only evidence. RecordLookup ignores versions
		// in any other state.
		k.LastUses.RecordLookup(caller, key.Name, version)
	}
	return key, version, nil
}

// List returns one page of the keys that [Keys.Visible] yields. next is the value of filter.After for
// the following page, or "" if this page is the last.
//
// unconfirmedErr is nil if a quorum has confirmed that view is up to date. Otherwise it is the reason why
// that confirmation failed. An unconfirmed view may be missing keys, so List then returns an error
// instead of an empty page.
func (k *Keys) List(
	view *fsm.View, unconfirmedErr error, caller local.Caller, filter Filter,
) (page []*fsm.Key, next string, err error) {
	limit, err := local.ResolvePageLimit(filter.Limit)
	if err != nil {
		return nil, "", err
	}
	if caller.Kind == local.CallerSocket {
		// The machine's administrator, on the Unix socket, has no access to keys. Authorise always refuses
		// this caller, and its error is more helpful than an empty page.
		return nil, "", k.node.Authorise(view, caller, fsm.List, noKeyName)
	}

	for key := range k.Visible(view, caller, filter) {
		if len(page) == limit {
			return page, page[limit-1].Name, nil
		}
		page = append(page, key)
	}
	if len(page) == 0 && unconfirmedErr != nil {
		return nil, "", local.UnconfirmedError(local.NotFound("there are no such keys"), unconfirmedErr)
	}
	return page, "", nil
}

// Visible yields the keys in view that match filter and that caller may list, sorted by name. It
// ignores filter.Limit.
func (k *Keys) Visible(view *fsm.View, caller local.Caller, filter Filter) iter.Seq[*fsm.Key] {
	return func(yield func(*fsm.Key) bool) {
		for _, prefix := range visiblePrefixes(view, caller, filter.Prefix) {
			// Use the narrower index by label or by client if the filter allows it. If the filter has both,
			// the index by client is used, and filter.matches checks the label.
			candidates := view.Keys(prefix, filter.After)
			if name, value, hasValue := strings.Cut(filter.Label, "="); hasValue {
				candidates = view.KeysWith(fsm.Label{Key: name, Value: value}, prefix, filter.After)
			}
			if filter.Client != (dkek.Fingerprint{}) {
				candidates = view.KeysNaming(filter.Client, prefix, filter.After)
			}
			for key := range candidates {
				if k.node.Authorise(view, caller, fsm.List, key.Name) != nil || !filter.matches(view, key) {
					continue
				}
				if !yield(key) {
					return
				}
			}
		}
	}
}

// visiblePrefixes returns name prefixes that together cover the keys that begin with prefix and that
// caller may list. This saves a scan of all keys for a client that has access to only a few. The
// prefixes may also cover other keys, so each key must still be authorised.
//
// The result is sorted and no element is a prefix of another, so scanning the prefixes in turn yields
// each key once, in the order of the names.
func visiblePrefixes(view *fsm.View, caller local.Caller, prefix string) []string {
	client, ok := view.Client(caller.Fingerprint)
	if !ok || caller.Kind != local.CallerClient || client.Role == fsm.RoleAuditor {
		return []string{prefix} // the caller is not confined to particular prefixes
	}
	return clientVisiblePrefixes(view, client, prefix)
}

// clientVisiblePrefixes implements [visiblePrefixes] for a client that is not an auditor.
func clientVisiblePrefixes(view *fsm.View, client *fsm.Client, prefix string) (outermost []string) {
	if client.Role == fsm.RoleUser && client.Verbs&fsm.List == 0 {
		return nil // an ordinary client without the permission to list
	}
	granted := client.Prefixes // the client's permissions apply to names with these prefixes
	if client.Role == fsm.RoleApprover {
		// An approver may list the keys whose approval rules name that approver. rule.Name is the key's name.
		for rule := range view.NewestRules() {
			if rule.Names(client.Fingerprint) {
				granted = append(granted, rule.Name)
			}
		}
	}

	var narrower []string // the granted prefixes that begin with prefix
	for _, p := range granted {
		switch {
		case strings.HasPrefix(p, prefix):
			narrower = append(narrower, p)
		case strings.HasPrefix(prefix, p):
			return []string{prefix} // p covers everything that was requested
		}
	}

	// Drop the prefixes that a shorter one covers. Sorting places them directly after the shorter one.
	slices.Sort(narrower)
	for _, p := range narrower {
		if n := len(outermost); n == 0 || !strings.HasPrefix(p, outermost[n-1]) {
			outermost = append(outermost, p)
		}
	}
	return outermost
}

// matches reports whether key meets the criteria f.Label and f.Older. [Keys.Visible] applies Prefix,
// After and Client when it selects the candidates.
func (f Filter) matches(view *fsm.View, key *fsm.Key) bool {
	if !matchesLabel(key, f.Label) {
		return false
	}
	if !f.Older {
		return true
	}
	for version := range view.Versions(key.ID) {
		if view.IsOlder(version) {
			return true
		}
	}
	return false
}

// matchesLabel reports whether key has a label that matches selector, which is NAME=VALUE, or NAME
// for any value. An empty selector matches every key.
func matchesLabel(key *fsm.Key, selector string) bool {
	if selector == "" {
		return true
	}
	name, value, hasValue := strings.Cut(selector, "=")
	return slices.ContainsFunc(key.Labels, func(label fsm.Label) bool {
		return label.Key == name && (!hasValue || label.Value == value)
	})
}
