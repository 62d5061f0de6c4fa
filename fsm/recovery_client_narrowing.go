package fsm

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// Restoring a backup would undo every restriction that operators have placed on a client since the
// backup was made. It would also bring back the JWT issuer keys that a login had at that time, which
// may have been replaced because they were stolen.
//
// To prevent this, each node saves the latest row of every client in a local file. A row from that file
// is called the later row here. Narrowing reduces a client's access to what both the backup and the later row
// allow. [Merge] narrows the clients of a restore, and [View.NarrowedClients] reports what other repairs undo.
//
// A client's access consists of its verbs, the prefixes of the key names that it may use, its expiry,
// and its usage limits, which restrict how often and when it may use certain keys ([UseLimit]).
//
// Issuer keys and usage limits are not intersected in that way, but can be taken from the later row.
// Narrowing can therefore also give a client new access.

// Encode returns the deterministic CBOR encoding of the client's row, which is the form in which
// [View.NarrowedClients] and [MergeOptions.ClientRows] take later rows.
func (c *Client) Encode() []byte {
	encoded, _ := marshalCanonical(c) // encoding this type cannot fail
	return encoded
}

// NarrowedClients returns the name of each client in v that narrowing to its row in laterRows would change or remove.
// It does not modify v.
//
// The rows must be encoded by [Client.Encode]. Rows that cannot be decoded, or whose client is not in v, are skipped.
func (v *View) NarrowedClients(laterRows [][]byte) (names []string) {
	t := newTxn(v, v.Index(), Command{}) // accumulates several rows for one client, and is discarded
	for _, encoded := range laterRows {
		var later Client
		if err := unmarshalCanonical(encoded, &later); err != nil {
			continue
		}
		client, ok := t.Client(later.Fingerprint)
		if !ok {
			continue
		}

		updated, err := client.narrowedTo(&t.View, &later)
		switch {
		case err != nil:
			t.removeClient(client, "it was changed after the backup")
		case updated == client:
			continue // the client needs no narrowing
		default:
			t.putRow(updated)
		}
		names = append(names, client.Name)
	}
	return names
}

// narrowedTo returns a copy of c with the permissions that c and later have in common, the earlier
// expiry, the limits that [stricterLimits] selects, the shorter session length, and the issuer keys of
// later. It returns c itself if that changes nothing. An error means that the client cannot be narrowed
// and must be removed, because:
//
//   - its role has changed;
//   - it has [RoleUser], and would have no permissions left;
//   - the narrowed row is invalid; or
//   - the command version of v cannot represent the narrowed row.
func (c *Client) narrowedTo(v *View, later *Client) (*Client, *Error) {
	narrowed := *c
	narrowed.Verbs &= later.Verbs
	if prefixesMatchMore(c.Prefixes, later.Prefixes) {
		narrowed.Prefixes = intersectPrefixes(c.Prefixes, later.Prefixes)
	}
	// Ends is the expiry, or zero if the client never expires. EndSet is the time at which Ends was set.
	expiresSooner := later.Ends != 0 && (c.Ends == 0 || later.Ends < c.Ends)
	if expiresSooner {
		narrowed.Ends, narrowed.EndSet = later.Ends, later.EndSet
	}
	if !limitsAtLeastAsStrict(c.Limits, later.Limits) {
		narrowed.Limits = stricterLimits(c.Limits, later.Limits)
	}
	if change := c.Login.narrowingChange(later.Login); change != nil {
		if err := narrowed.applyLoginChange(v, change); err != nil {
			return nil, err
		}
	}

	isUserWithoutAccess := c.Role == RoleUser && (narrowed.Verbs == 0 || len(narrowed.Prefixes) == 0)
	switch {
	case c.Role != later.Role || isUserWithoutAccess:
		return nil, refuse(Conflict, "it has lost all permissions that it has in the backup")
	case slices.Equal(narrowed.Encode(), c.Encode()):
		return c, nil
	case narrowed.minVersion() > v.clusterVersion():
		return nil, refuse(WrongState, "its new settings use a feature that the backup's format does not support")
	}
	if err := narrowed.validateNarrowed(v.clusterVersion()); err != nil {
		return nil, err
	}
	return &narrowed, nil
}

// validateNarrowed subjects a narrowed client to the same checks as a command that adds such a client.
// The checks are needed because the later row comes from an unsigned file.
func (c *Client) validateNarrowed(commandVersion uint64) *Error {
	equivalentAdd := ClientAdd{
		Name:        c.Name,
		Fingerprint: c.Fingerprint,
		Role:        c.Role,
		Public:      c.Public,
		Prefixes:    c.Prefixes,
		Verbs:       c.Verbs,
		Ends:        c.Ends,
	}
	if err := equivalentAdd.validate(commandVersion); err != nil {
		return err
	}
	for _, limit := range c.Limits {
		if err := limit.validate(commandVersion); err != nil {
			return err
		}
	}
	return nil
}

// minVersion returns the lowest command version that supports the client's changed login, expiry and
// limits. It considers only these fields, because they are the ones that narrowing can introduce.
func (c *Client) minVersion() uint64 {
	switch {
	case c.FirstLogin != nil: // set once the login's issuer keys or session length have been changed
		return loginOptionsSince
	case c.Ends != 0:
		return clientAuthSince
	case len(c.Limits) > 0:
		return MinCommandVersion(KindClientLimit)
	}
	return 1
}

// intersectPrefixes returns a sorted list of distinct prefixes that matches exactly those key names
// which both a and b match. For example, the intersection of "db/" and "db/eu/" is "db/eu/".
func intersectPrefixes(a, b []string) []string {
	var common []string
	for _, prefix := range slices.Concat(a, b) {
		if startsWithAnyPrefix(prefix, a) && startsWithAnyPrefix(prefix, b) {
			common = append(common, prefix)
		}
	}
	slices.Sort(common)
	return slices.Compact(common)
}

// stricterLimits merges two lists of limits. Where both have a limit on the same keys, it chooses the
// later limit unless the old one is at least as strict. If the result would have more than
// [MaxUseLimits] limits, it returns only the later ones, truncated to that number.
func stricterLimits(old, later []UseLimit) []UseLimit {
	// Leave out each later limit for which old has one that is at least as strict.
	merged := slices.DeleteFunc(slices.Clone(later), func(limit UseLimit) bool {
		return limitsAtLeastAsStrict(old, []UseLimit{limit})
	})
	// The remaining later limits come first. The sort is stable and CompactFunc retains the first of
	// equal elements, so they take precedence over old limits on the same keys.
	merged = append(merged, old...)
	slices.SortStableFunc(merged, func(a, b UseLimit) int { return cmp.Compare(a.Keys, b.Keys) })
	merged = slices.CompactFunc(merged, func(a, b UseLimit) bool { return a.Keys == b.Keys })
	if len(merged) > MaxUseLimits {
		return later[:min(len(later), MaxUseLimits)]
	}
	return merged
}

// narrowingChange returns the change that gives l the issuer keys of later, and the shorter of the two
// session lengths. It returns nil if that would change nothing, or if either binding is nil, as it is
// for a client that is not a login.
//
// A login's binding specifies which JWTs can log in as that client. Its issuer keys are either listed
// in Keys, or fetched from one of two URLs.
func (l *LoginBinding) narrowingChange(later *LoginBinding) *LoginChange {
	if l == nil || later == nil {
		return nil
	}
	change := &LoginChange{Keys: later.Keys, JWKSURL: later.JWKSURL, DiscoveryURL: later.DiscoveryURL}
	if later.effectiveSessionSeconds() < l.effectiveSessionSeconds() {
		change.SessionSeconds = &later.SessionSeconds
	}
	if l.With(change).Equal(l) {
		return nil
	}
	return change
}

// hasSameIssuerKeys reports whether two bindings of the same client have the same source of issuer
// keys. If l is nil, the result is true. Otherwise other must not be nil.
func (l *LoginBinding) hasSameIssuerKeys(other *LoginBinding) bool {
	if l == nil {
		return true
	}
	// Two bindings of one client can differ only in that source and in the session length.
	withSameSessionLength := l.With(&LoginChange{SessionSeconds: &other.SessionSeconds})
	return withSameSessionLength.Equal(other)
}

// describeAttrChanges describes the difference between two lists of audit attributes, as in
// "now verbs=sign, and no longer verbs=sign,decrypt".
func describeAttrChanges(before, after auditAttrs) string {
	// difference formats the attributes that are in attrs but not in other.
	difference := func(attrs, other auditAttrs) string {
		var texts []string
		for _, attr := range attrs {
			if !slices.Contains(other, attr) {
				texts = append(texts, fmt.Sprintf("%s=%s", attr.Name, attr.Value))
			}
		}
		return strings.Join(texts, "; ")
	}

	var parts []string
	if added := difference(after, before); added != "" {
		parts = append(parts, "now "+added)
	}
	if removed := difference(before, after); removed != "" {
		parts = append(parts, "no longer "+removed)
	}
	return strings.Join(parts, ", and ")
}
