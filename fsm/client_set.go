package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// ClientSet is the command with which an operator modifies an existing [Client]. Fields that are
// left empty change nothing. The expiry can be changed for a client of any role, and everything
// else only for a client with [RoleUser]. The command requires command version 8.
//
// Prefixes and verbs are changed in three steps: replace, then remove, then add. A command that only
// removes and adds does not overwrite an unrelated change that another operator made in the
// meantime.
type ClientSet struct {
	// Fingerprint identifies the client.
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`

	// Prefixes and Verbs, if not empty, replace the client's key name prefixes and verbs.
	Prefixes []string `cbor:"2,keyasint,omitempty"`
	Verbs    Verbs    `cbor:"3,keyasint,omitempty"`

	// AddPrefixes and AddVerbs are added to the client's prefixes and verbs.
	AddPrefixes []string `cbor:"4,keyasint,omitempty"`
	AddVerbs    Verbs    `cbor:"5,keyasint,omitempty"`

	// RemovePrefixes and RemoveVerbs are removed from them. It is an error to remove a prefix that
	// the client does not have.
	RemovePrefixes []string `cbor:"6,keyasint,omitempty"`
	RemoveVerbs    Verbs    `cbor:"7,keyasint,omitempty"`

	// Limits are applied last. Each sets or removes one usage limit, as in [ClientLimit], and the
	// client's other limits remain. The field requires command version 11.
	Limits []UseLimit `cbor:"8,keyasint,omitempty"`

	// Ends, ValidFor and Forever change the expiry. At most one may be set, and each requires command
	// version 11.
	Ends     int64 `cbor:"9,keyasint,omitempty"`  // expire at this log time, in Unix milliseconds
	ValidFor int64 `cbor:"10,keyasint,omitempty"` // expire this many milliseconds after the command
	Forever  bool  `cbor:"11,keyasint,omitempty"` // never expire

	// Login changes a login's binding, which specifies the JWTs that are accepted. The client retains its
	// fingerprint. The field requires command version 12.
	Login *LoginChange `cbor:"12,keyasint,omitzero"`
}

// ChangesExpiry reports whether the command sets or removes the client's expiry.
func (b *ClientSet) ChangesExpiry() bool { return b.Ends != 0 || b.ValidFor != 0 || b.Forever }

// changesOnlyExpiry reports whether the command changes the expiry, and no verbs, prefixes or limits.
// It ignores b.Login, which [Client.applyLoginChange] checks separately.
func (b *ClientSet) changesOnlyExpiry() bool {
	changesVerbs := b.Verbs != 0 || b.AddVerbs != 0 || b.RemoveVerbs != 0
	changesPrefixes := len(b.Prefixes) > 0 || len(b.AddPrefixes) > 0 || len(b.RemovePrefixes) > 0
	changesPermissions := changesVerbs || changesPrefixes || len(b.Limits) > 0
	return b.ChangesExpiry() && !changesPermissions
}

// minVersion returns the lowest command version that supports the optional fields that are set. The
// version that introduced the command itself is checked separately.
func (b *ClientSet) minVersion() uint64 {
	switch {
	case b.Login != nil:
		return loginOptionsSince
	case b.ChangesExpiry():
		return clientAuthSince
	case len(b.Limits) > 0:
		return inlineLimitsSince
	}
	return 1
}

// Kind implements [Body].
func (*ClientSet) Kind() Kind { return KindClientSet }

// widensAccessAt reports whether the command, if applied at the log time now, would grant the client access that it
// does not have in v. It returns false if the change is invalid.
func (b *ClientSet) widensAccessAt(v *View, now int64) bool {
	before, after, err := b.computeUpdate(v, now)
	return err == nil && (after.hasAccessBeyond(before) || !limitsAtLeastAsStrict(after.Limits, before.Limits))
}

func (b *ClientSet) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	before, after, err := b.computeUpdate(&t.View, t.now)
	if err != nil {
		return Value{}, err
	}
	if after.hasAccessBeyond(before) {
		after.Acts.Granted = t.callerAttribution() // record who extended the client's access
	}
	t.putRow(after)

	// The audit record has the new values, followed by previous ones under names that begin with "former_":
	// the verbs, the expiry and the prefixes, and the login if the command changes it. The previous limits
	// are not recorded.
	previousAttrs := before.permissionAttrs()
	if b.Login != nil {
		previousAttrs = append(previousAttrs, before.Login.auditAttrs()...)
	}
	t.audit("client set", before.Name, string(after.Role)+" "+after.Verbs.String(),
		after.auditAttrs(), previousAttrs.withFormerPrefix())
	return Value{}, nil
}

// computeUpdate returns the client's current row, and a copy to which the command has been applied
// at the log time now. It does not modify v. If err is not nil, the rows must not be used.
func (b *ClientSet) computeUpdate(v *View, now int64) (before, after *Client, err *Error) {
	before, ok := v.Client(b.Fingerprint)
	switch {
	case !ok:
		return nil, nil, refuse(NotFound, "no such client: %v", b.Fingerprint)
	case before.Role == RoleFetcher && !b.changesOnlyExpiry():
		return nil, nil, refuse(BadRequest, "client %s is a fetcher: only its expiry can be changed", before.Name)
	case before.Role != RoleUser && !b.changesOnlyExpiry():
		return nil, nil, refuse(BadRequest,
			"client %s is an %s: only its expiry can be changed, because prefixes and verbs require the user role",
			before.Name, before.Role)
	case max(len(b.Prefixes), len(b.AddPrefixes), len(b.RemovePrefixes)) > MaxClientPrefixes:
		return nil, nil, refuse(TooMany, "a client can have at most %d prefixes", MaxClientPrefixes)
	case !b.RemoveVerbs.isSubsetOf(AllVerbs):
		return nil, nil, refuse(BadRequest, "malformed request: the permissions to remove include an unknown verb")
	case b.Forever && (b.Ends != 0 || b.ValidFor != 0):
		return nil, nil, refuse(BadRequest, "a client cannot both have an expiry and be valid forever")
	}

	updated := *before
	if err := updated.applyLoginChange(v, b.Login); err != nil {
		return nil, nil, err
	}
	if b.ChangesExpiry() {
		updated.setExpiry(now, b.Ends, b.ValidFor) // with Forever, both are zero
	}
	if err := b.updatePrefixesAndVerbs(&updated); err != nil {
		return nil, nil, err
	}

	if err := b.validateUpdated(&updated, v.clusterVersion()); err != nil {
		return before, &updated, err
	}
	err = updated.setLimits(v.clusterVersion(), b.Limits...)
	return before, &updated, err
}

// validateUpdated subjects the updated client, with the command's expiry, to the same checks as a new client.
func (b *ClientSet) validateUpdated(updated *Client, version uint64) *Error {
	// Auth and Login are left out. A new login's fingerprint must be the hash of its binding, which need not
	// hold once the binding has been changed. applyLoginChange has already validated a changed binding.
	equivalentAdd := ClientAdd{
		Name:        updated.Name,
		Fingerprint: updated.Fingerprint,
		Role:        updated.Role,
		Prefixes:    updated.Prefixes,
		Verbs:       updated.Verbs,
		Public:      updated.Public,
		Ends:        b.Ends,
		ValidFor:    b.ValidFor,
	}
	return equivalentAdd.validate(version)
}

// updatePrefixesAndVerbs applies the command's replacements, removals and additions to updated, which
// is a copy of the client's row. The resulting prefixes are sorted and distinct.
func (b *ClientSet) updatePrefixesAndVerbs(updated *Client) *Error {
	if len(b.Prefixes) > 0 {
		updated.Prefixes = b.Prefixes
	}
	if b.Verbs != 0 {
		updated.Verbs = b.Verbs
	}

	for _, prefix := range b.RemovePrefixes {
		if !slices.Contains(updated.Prefixes, prefix) {
			return refuse(NotFound, "client %s has no prefix %.128q", updated.Name, prefix)
		}
	}
	prefixes := slices.DeleteFunc(slices.Clone(updated.Prefixes), func(prefix string) bool {
		return slices.Contains(b.RemovePrefixes, prefix)
	})
	updated.Verbs &^= b.RemoveVerbs

	prefixes = append(prefixes, b.AddPrefixes...)
	updated.Prefixes = slices.Compact(slices.Sorted(slices.Values(prefixes)))
	updated.Verbs |= b.AddVerbs
	return nil
}

// hasAccessBeyond reports whether c may have access that other does not. That is the case if c has a
// different login binding, a later expiry, an additional verb, or a prefix that matches additional
// key names. Usage limits are not compared.
func (c *Client) hasAccessBeyond(other *Client) bool {
	if !c.Login.Equal(other.Login) {
		return true
	}
	// An Ends of zero means that the client never expires.
	if other.Ends != 0 && (c.Ends == 0 || c.Ends > other.Ends) {
		return true
	}
	return !c.Verbs.isSubsetOf(other.Verbs) || prefixesMatchMore(c.Prefixes, other.Prefixes)
}

// prefixesMatchMore reports whether prefixes matches a key name that baseline does not match.
func prefixesMatchMore(prefixes, baseline []string) bool {
	for _, prefix := range prefixes {
		if !startsWithAnyPrefix(prefix, baseline) {
			return true
		}
	}
	return false
}
