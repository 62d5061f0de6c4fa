package fsm

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
)

// Encode returns the deterministic CBOR of the client's row.
func (c *Client) Encode() []byte {
	encoded, _ := marshalCanonical(c) // none of its fields can fail to encode
	return encoded
}

// NarrowedClient describes how a client of a backup is restricted to match a later row of the same client.
type NarrowedClient struct {
	Name   string
	Change string // for people: the new and the previous values, or why the client is removed
	Later  []byte // the later row
	// Widens is set if the client may be able to do something that it cannot do in the backup, because it gets other
	// issuer keys, or a limit replaces one that is not comparable. Later must then come from a trusted source.
	Widens bool
}

// NarrowedClients reports what [Backup.WithNarrowedClients] would change in this state.
func (v *View) NarrowedClients(later [][]byte) []NarrowedClient {
	return newTxn(v, v.Index(), Command{}).narrowClients(later)
}

// WithNarrowedClients returns a copy of the backup in which no client is allowed more than by its row in later. The
// rows are from [Client.Encode]. A login also gets the issuer keys of that row. A client is removed if it has no
// permission left, or if the backup's command version cannot express the result. Rows that are malformed, or whose
// client is not in the backup, are skipped. by is the node that restores, for the audit.
func (b *Backup) WithNarrowedClients(later [][]byte, by dkek.NodeID) (*Backup, []NarrowedClient) {
	t := b.newTxnAs(by)
	narrowed := t.narrowClients(later)
	return b.withCommitted(t), narrowed
}

func (t *txn) narrowClients(rows [][]byte) (narrowed []NarrowedClient) {
	for _, encoded := range rows {
		var later Client
		if unmarshalCanonical(encoded, &later) != nil {
			continue
		}
		c, ok := t.Client(later.Fingerprint)
		if !ok {
			continue
		}
		next, err := c.narrowedTo(&t.View, &later)
		if err != nil {
			t.removeClient(c, "it was changed after the backup")
			narrowed = append(narrowed, NarrowedClient{
				Name: c.Name, Change: "it is removed, because " + err.Message, Later: encoded,
			})
		} else if next != c {
			t.putRow(next)
			previous := append(c.permissionAttrs(), c.Login.auditAttrs()...).withFormerPrefix()
			t.audit("client set", c.Name, "it was changed after the backup", next.auditAttrs(), previous)
			narrowed = append(narrowed, NarrowedClient{
				Name: c.Name, Change: describeAttrChanges(c.auditAttrs(), next.auditAttrs()), Later: encoded,
				Widens: !c.Login.hasSameIssuerKeys(next.Login) || !limitsAtLeastAsStrict(next.Limits, c.Limits),
			})
		}
	}
	return narrowed
}

// narrowedTo returns a copy of c with the permissions that both c and later have, and with the issuer keys of later.
// It returns c itself if that changes nothing. The result is validated like a command's, because later comes from an
// unsigned file.
func (c *Client) narrowedTo(v *View, later *Client) (*Client, *Error) {
	next := *c
	next.Verbs &= later.Verbs
	if (&Client{Prefixes: c.Prefixes}).hasAccessBeyond(&Client{Prefixes: later.Prefixes}) {
		next.Prefixes = intersectPrefixes(c.Prefixes, later.Prefixes)
	}
	if later.Ends != 0 && (c.Ends == 0 || later.Ends < c.Ends) {
		next.Ends, next.EndSet = later.Ends, later.EndSet
	}
	if !limitsAtLeastAsStrict(c.Limits, later.Limits) {
		next.Limits = stricterLimits(c.Limits, later.Limits)
	}
	if change := c.Login.narrowingChange(later.Login); change != nil {
		if err := next.applyLoginChange(v, change); err != nil {
			return nil, err
		}
	}
	switch {
	case c.Role != later.Role || (c.Role == RoleUser && (next.Verbs == 0 || len(next.Prefixes) == 0)):
		return nil, refuse(Conflict, "it has lost all permissions that it has in the backup")
	case slices.Equal(next.Encode(), c.Encode()):
		return c, nil
	case next.minVersion() > v.clusterVersion():
		return nil, refuse(WrongState, "its change needs a newer command version than the backup has")
	}
	add := ClientAdd{
		Name: c.Name, Fingerprint: c.Fingerprint, Role: c.Role, Public: c.Public,
		Prefixes: next.Prefixes, Verbs: next.Verbs, Ends: next.Ends,
	}
	err := add.validate(v.clusterVersion())
	for _, l := range next.Limits {
		err = cmp.Or(err, l.validate(v.clusterVersion()))
	}
	return &next, err
}

// minVersion returns the first command version that has all the fields which a narrowing can set.
func (c *Client) minVersion() uint64 {
	switch {
	case c.FirstLogin != nil:
		return LoginOptionsSince
	case c.Ends != 0:
		return ClientAuthSince
	case len(c.Limits) > 0:
		return MinCommandVersion(KindClientLimit)
	}
	return 1
}

// intersectPrefixes returns the prefixes that match exactly the key names which both lists match.
func intersectPrefixes(a, b []string) []string {
	covers := func(list []string, prefix string) bool {
		return slices.ContainsFunc(list, func(p string) bool { return strings.HasPrefix(prefix, p) })
	}
	common := slices.DeleteFunc(slices.Concat(a, b), func(p string) bool { return !covers(a, p) || !covers(b, p) })
	return slices.Compact(slices.Sorted(slices.Values(common)))
}

// stricterLimits returns the limits of both lists. Of two limits on the same keys, the later one wins unless the old
// one is at least as strict. If there are too many, only the later limits remain.
func stricterLimits(old, later []UseLimit) []UseLimit {
	limits := slices.DeleteFunc(slices.Clone(later), func(l UseLimit) bool { return limitsAtLeastAsStrict(old, []UseLimit{l}) })
	limits = append(limits, old...)
	slices.SortStableFunc(limits, func(a, b UseLimit) int { return cmp.Compare(a.Keys, b.Keys) })
	limits = slices.CompactFunc(limits, func(a, b UseLimit) bool { return a.Keys == b.Keys })
	if len(limits) > MaxUseLimits {
		return later[:min(len(later), MaxUseLimits)]
	}
	return limits
}

// narrowingChange returns the change that gives l the issuer keys of later, and the shorter of the two session
// lengths. It returns nil if that changes nothing, or if either binding is nil.
func (l *LoginBinding) narrowingChange(later *LoginBinding) *LoginChange {
	if l == nil || later == nil {
		return nil
	}
	change := &LoginChange{Keys: later.Keys, JWKSURL: later.JWKSURL, DiscoveryURL: later.DiscoveryURL}
	if cmp.Or(later.SessionSeconds, DefaultSessionSeconds) < cmp.Or(l.SessionSeconds, DefaultSessionSeconds) {
		change.SessionSeconds = &later.SessionSeconds
	}
	if l.With(change).Equal(l) {
		return nil
	}
	return change
}

// hasSameIssuerKeys reports whether two bindings of one client differ at most in their session length. Both may be nil.
func (l *LoginBinding) hasSameIssuerKeys(other *LoginBinding) bool {
	return l == nil || l.With(&LoginChange{SessionSeconds: &other.SessionSeconds}).Equal(other)
}

// describeAttrChanges lists the facts that are only in after, and those that are only in before.
func describeAttrChanges(before, after auditAttrs) string {
	onlyIn := func(list, other auditAttrs) string {
		var texts []string
		for _, f := range list {
			if !slices.Contains(other, f) {
				texts = append(texts, fmt.Sprintf("%s=%s", f.Name, f.Value))
			}
		}
		return strings.Join(texts, "; ")
	}
	var parts []string
	if added := onlyIn(after, before); added != "" {
		parts = append(parts, "now "+added)
	}
	if dropped := onlyIn(before, after); dropped != "" {
		parts = append(parts, "no longer "+dropped)
	}
	return strings.Join(parts, ", and ")
}
