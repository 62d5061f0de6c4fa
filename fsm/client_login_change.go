package fsm

import (
	"cmp"

	"github.com/keycustodian/keycustodian/dkek"
)

// LoginChange is the part of a [ClientSet] command that modifies a login's binding ([LoginBinding]), which
// specifies the JWTs that can log in as the client. A change is needed, for example, after the issuer has
// rotated its keys. Only the source of the issuer's keys and the session length can be changed; the issuer,
// the audience and the claims cannot.
//
// A login's fingerprint is the hash of the binding with which it was added, and is not affected by a
// change. After a change, the hash of the current binding can therefore differ from the fingerprint.
//
// The fields must match those of api.LoginChange, because callers convert between the two types.
type LoginChange struct {
	// Keys, JWKSURL and DiscoveryURL are the alternative sources of the issuer's keys. If any of them
	// is set, all three replace the corresponding fields of the binding, which clears the old source.
	Keys         [][]byte `cbor:"1,keyasint,omitempty"`
	JWKSURL      string   `cbor:"2,keyasint,omitempty"`
	DiscoveryURL string   `cbor:"3,keyasint,omitempty"`
	// SessionSeconds, if not nil, replaces the binding's session length.
	SessionSeconds *int64 `cbor:"4,keyasint,omitzero"`
}

// With returns a copy of l to which the change has been applied. If l or change is nil, it returns l.
func (l *LoginBinding) With(change *LoginChange) *LoginBinding {
	if l == nil || change == nil {
		return l
	}
	updated := *l
	if len(change.Keys) > 0 || change.JWKSURL != "" || change.DiscoveryURL != "" {
		updated.Keys, updated.JWKSURL, updated.DiscoveryURL = change.Keys, change.JWKSURL, change.DiscoveryURL
	}
	if change.SessionSeconds != nil {
		updated.SessionSeconds = *change.SessionSeconds
	}
	return &updated
}

// ChangeTo returns a change that turns l into target. It returns nil if no LoginChange can do that,
// for example because the issuers differ or one of the bindings is nil.
func (l *LoginBinding) ChangeTo(target *LoginBinding) *LoginChange {
	if target == nil {
		return nil
	}
	change := &LoginChange{
		Keys:           target.Keys,
		JWKSURL:        target.JWKSURL,
		DiscoveryURL:   target.DiscoveryURL,
		SessionSeconds: &target.SessionSeconds,
	}
	if !l.With(change).Equal(target) {
		return nil
	}
	return change
}

// Equal reports whether l and other have the same contents, or are both nil. It is safe if only one is
// nil, because a nil binding has a fingerprint too.
func (l *LoginBinding) Equal(other *LoginBinding) bool {
	return l == other || l.Fingerprint() == other.Fingerprint()
}

// effectiveSessionSeconds returns the session length, substituting the default for zero.
func (l *LoginBinding) effectiveSessionSeconds() int64 {
	return cmp.Or(l.SessionSeconds, DefaultSessionSeconds)
}

// applyLoginChange applies a change to the client's binding and validates the result. It does nothing
// if change is nil.
//
// Stored rows are immutable, so c must be a copy. After an error, the copy must be discarded.
func (c *Client) applyLoginChange(v *View, change *LoginChange) *Error {
	if change == nil {
		return nil
	}
	if c.Login == nil {
		return refuse(BadRequest,
			"client %s does not log in with a JWT, so it has no issuer keys or session length to change", c.Name)
	}

	updated := c.Login.With(change)
	if updated.effectiveSessionSeconds() < c.Login.effectiveSessionSeconds() {
		// Existing sessions could outlast the new length. Each records this counter, so an increment
		// invalidates them all.
		c.Shortenings++
	}
	if c.FirstLogin == nil {
		c.FirstLogin = c.Login // retain the binding from which the fingerprint was computed
	}
	c.Login = updated

	if err := c.Login.validate(); err != nil {
		return err
	}
	return v.checkLoginUnique(c.Login.Fingerprint(), c.Fingerprint)
}

// checkLoginUnique checks that no other client has the binding with the given hash, either as its current
// binding or as the one with which it was added. self is the fingerprint of the client to skip.
//
// When a cluster is rebuilt, each login is added again with its current binding, and gets the hash of
// that binding as its fingerprint. Two clients with the same binding would then collide.
func (v *View) checkLoginUnique(bindingHash, self dkek.Fingerprint) *Error {
	for client := range v.Clients() {
		if client.Fingerprint == self {
			continue
		}
		wasChanged := client.FirstLogin != nil
		if client.Fingerprint == bindingHash || (wasChanged && client.Login.Fingerprint() == bindingHash) {
			return refuse(Exists, "client %s already has the same login settings, or was originally added with them: "+
				"use that client, or specify different settings",
				client.Name)
		}
	}
	return nil
}

// hasChangedLogin reports whether r has a binding other than the one with which the client was added.
// It returns false if r is nil.
func (r *ClientPermissions) hasChangedLogin() bool {
	return r != nil && r.Login != nil && r.Login.Fingerprint() != r.Fingerprint
}
