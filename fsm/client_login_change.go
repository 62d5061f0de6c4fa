package fsm

import (
	"cmp"

	"github.com/keycustodian/keycustodian/dkek"
)

// LoginChange has the terms of a [LoginBinding] that [ClientSet] can change. It converts to api.LoginChange.
type LoginChange struct {
	// If one of these three is set, they replace all three of the binding.
	Keys         [][]byte `cbor:"1,keyasint,omitempty"`
	JWKSURL      string   `cbor:"2,keyasint,omitempty"`
	DiscoveryURL string   `cbor:"3,keyasint,omitempty"`
	// SessionSeconds replaces that of the binding, unless it is nil.
	SessionSeconds *int64 `cbor:"4,keyasint,omitzero"`
}

// With returns the binding as a change leaves it. Either may be nil.
func (l *LoginBinding) With(c *LoginChange) *LoginBinding {
	if l == nil || c == nil {
		return l
	}
	next := *l
	if len(c.Keys) > 0 || c.JWKSURL != "" || c.DiscoveryURL != "" {
		next.Keys, next.JWKSURL, next.DiscoveryURL = c.Keys, c.JWKSURL, c.DiscoveryURL
	}
	next.SessionSeconds = *cmp.Or(c.SessionSeconds, &l.SessionSeconds)
	return &next
}

// ChangeTo returns the change that turns l into next, or nil if there is none, as for another issuer.
func (l *LoginBinding) ChangeTo(next *LoginBinding) *LoginChange {
	if next != nil {
		if c := (&LoginChange{next.Keys, next.JWKSURL, next.DiscoveryURL, &next.SessionSeconds}); l.With(c).Equal(next) {
			return c
		}
	}
	return nil
}

// Equal reports whether both have the same terms, or both are nil.
func (l *LoginBinding) Equal(other *LoginBinding) bool {
	return l == other || l.Fingerprint() == other.Fingerprint()
}

// applyLoginChange applies a change, if there is one. c must not be a row of the state yet.
func (c *Client) applyLoginChange(v *View, change *LoginChange) *Error {
	if change == nil {
		return nil
	} else if c.Login == nil {
		return refuse(BadRequest, "client %s is not a login, so it has no issuer's keys and no sessions", c.Name)
	}
	next := c.Login.With(change)
	if cmp.Or(next.SessionSeconds, DefaultSessionSeconds) < cmp.Or(c.Login.SessionSeconds, DefaultSessionSeconds) {
		c.Shortenings++
	}
	c.FirstLogin, c.Login = cmp.Or(c.FirstLogin, c.Login), next
	return cmp.Or(c.Login.validate(), v.checkLoginUnique(c.Login.Fingerprint(), c.Fingerprint))
}

// checkLoginUnique refuses the hash of a binding that a client other than self has, or was added with. Otherwise a rebuild
// would give two clients one fingerprint.
func (v *View) checkLoginUnique(hash, self dkek.Fingerprint) *Error {
	for c := range v.Clients() {
		if c.Fingerprint != self && (c.Fingerprint == hash || c.FirstLogin != nil && c.Login.Fingerprint() == hash) {
			return refuse(Exists, "client %s has the same login, or was added with it", c.Name)
		}
	}
	return nil
}

// hasChangedLogin reports whether the binding is not the one that the client was added with. r may be nil.
func (r *ClientPermissions) hasChangedLogin() bool {
	return r != nil && r.Login != nil && r.Login.Fingerprint() != r.Fingerprint
}
