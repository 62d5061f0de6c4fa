package fsm

import (
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
)

// ClientSet changes the rights of a user, at an operator's request, and keeps its other limits. It first
// replaces, then removes, then adds. So it does not undo another change that came in between, unless it
// replaces. Since version 8.
type ClientSet struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
	// Prefixes and Verbs replace the client's, unless they are empty.
	Prefixes       []string `cbor:"2,keyasint,omitempty"`
	Verbs          Verbs    `cbor:"3,keyasint,omitempty"`
	AddPrefixes    []string `cbor:"4,keyasint,omitempty"`
	AddVerbs       Verbs    `cbor:"5,keyasint,omitempty"`
	RemovePrefixes []string `cbor:"6,keyasint,omitempty"`
	RemoveVerbs    Verbs    `cbor:"7,keyasint,omitempty"`
	// Limits are then set or removed, each as by [ClientLimit]. Since version 11.
	Limits []UseLimit `cbor:"8,keyasint,omitempty"`
	// At most one of these moves the end of a client of any role: to a log time, to so many milliseconds from now, or
	// to never. Since version 11.
	Ends     int64 `cbor:"9,keyasint,omitempty"`
	ValidFor int64 `cbor:"10,keyasint,omitempty"`
	Forever  bool  `cbor:"11,keyasint,omitempty"`
	// Login changes a login's binding. The client keeps its fingerprint. Since version 12.
	Login *LoginChange `cbor:"12,keyasint,omitzero"`
}

// ChangesExpiry reports whether the command sets or removes the client's end.
func (b *ClientSet) ChangesExpiry() bool { return b.Ends != 0 || b.ValidFor != 0 || b.Forever }

func (b *ClientSet) changesOnlyExpiry() bool {
	return b.ChangesExpiry() && b.Verbs|b.AddVerbs|b.RemoveVerbs == 0 &&
		len(b.Prefixes)+len(b.AddPrefixes)+len(b.RemovePrefixes)+len(b.Limits) == 0
}

func (b *ClientSet) minVersion() uint64 {
	if b.Login != nil {
		return LoginOptionsSince
	} else if b.ChangesExpiry() {
		return ClientAuthSince
	} else if len(b.Limits) > 0 {
		return InlineLimitsSince
	}
	return 1
}

func (*ClientSet) Kind() Kind { return KindClientSet }

// WidensAccess tells whether the client could do anything after the command that it cannot do in this state.
// A command that would be refused gives nothing. ValidFor counts as later than any end, since the command
// has no time yet.
func (b *ClientSet) WidensAccess(v *View) bool { return b.widensAccessAt(v, expiryUpperBound) }

func (b *ClientSet) widensAccessAt(v *View, now int64) bool {
	client, next, err := b.computeUpdate(v, now)
	return err == nil && (next.hasAccessBeyond(client) || !limitsAtLeastAsStrict(next.Limits, client.Limits))
}

func (b *ClientSet) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	client, next, err := b.computeUpdate(&t.View, t.now)
	if err != nil {
		return Value{}, err
	}
	if next.hasAccessBeyond(client) {
		next.Acts.Granted = t.callerAttribution()
	}
	t.putRow(next)
	had := client.permissionAttrs()
	if b.Login != nil {
		had = append(had, client.Login.auditAttrs()...)
	}
	t.audit("client set", client.Name, string(next.Role)+" "+next.Verbs.String(), next.auditAttrs(), had.withFormerPrefix())
	return Value{}, nil
}

// computeUpdate returns the client as it is, and as the command leaves it.
func (b *ClientSet) computeUpdate(v *View, now int64) (client, next *Client, err *Error) {
	client, ok := v.Client(b.Fingerprint)
	switch {
	case !ok:
		return nil, nil, refuse(NotFound, "no such client")
	case client.Role != RoleUser && !b.changesOnlyExpiry():
		return nil, nil, refuse(BadRequest, "client %s is an %s: only a user has prefixes and verbs", client.Name, client.Role)
	case max(len(b.Prefixes), len(b.AddPrefixes), len(b.RemovePrefixes)) > MaxClientPrefixes:
		return nil, nil, refuse(TooMany, "%d prefixes at most", MaxClientPrefixes)
	case !b.RemoveVerbs.isSubsetOf(AllVerbs):
		return nil, nil, refuse(BadRequest, "unknown verb")
	case b.Forever && (b.Ends != 0 || b.ValidFor != 0):
		return nil, nil, refuse(BadRequest, "want either an end or none")
	}
	changed := *client
	if err := changed.applyLoginChange(v, b.Login); err != nil {
		return nil, nil, err
	}
	if b.ChangesExpiry() {
		changed.setExpiry(now, b.Ends, b.ValidFor)
	}
	if len(b.Prefixes) > 0 {
		changed.Prefixes = b.Prefixes
	}
	if b.Verbs != 0 {
		changed.Verbs = b.Verbs
	}
	for _, prefix := range b.RemovePrefixes {
		if !slices.Contains(changed.Prefixes, prefix) {
			return nil, nil, refuse(NotFound, "client %s has no prefix %.128q", client.Name, prefix)
		}
	}
	kept := slices.DeleteFunc(slices.Clone(changed.Prefixes), func(prefix string) bool { return slices.Contains(b.RemovePrefixes, prefix) })
	changed.Prefixes = slices.Compact(slices.Sorted(slices.Values(append(kept, b.AddPrefixes...))))
	changed.Verbs = changed.Verbs&^b.RemoveVerbs | b.AddVerbs
	as := ClientAdd{Name: client.Name, Fingerprint: client.Fingerprint, Role: client.Role, Prefixes: changed.Prefixes, Verbs: changed.Verbs}
	as.Public, as.Ends, as.ValidFor = client.Public, b.Ends, b.ValidFor
	if err := as.validate(v.clusterVersion()); err != nil {
		return client, &changed, err
	}
	return client, &changed, changed.setLimits(v.clusterVersion(), b.Limits...)
}

// hasAccessBeyond tells whether c has a verb or a key that former lacks, ends later, or has another binding.
func (c *Client) hasAccessBeyond(former *Client) bool {
	if !c.Login.Equal(former.Login) {
		return true
	}
	if former.Ends != 0 && (c.Ends == 0 || c.Ends > former.Ends) {
		return true
	}
	return c.Verbs&^former.Verbs != 0 || slices.ContainsFunc(c.Prefixes, func(prefix string) bool {
		return !slices.ContainsFunc(former.Prefixes, func(had string) bool { return strings.HasPrefix(prefix, had) })
	})
}
