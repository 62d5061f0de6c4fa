package fsm

import (
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// ClientPermissions are those fields of a [Client] that say who it is and what it may do.
type ClientPermissions struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
	Name        string           `cbor:"2,keyasint"`
	Role        Role             `cbor:"3,keyasint"`
	Prefixes    []string         `cbor:"4,keyasint,omitempty"`
	Verbs       Verbs            `cbor:"5,keyasint,omitempty"`
	Limits      []UseLimit       `cbor:"6,keyasint,omitempty"`
	Auth        ClientAuth       `cbor:"7,keyasint,omitempty"` // since version 11, as are the following
	Login       *LoginBinding    `cbor:"8,keyasint,omitempty"`
	Ends        int64            `cbor:"9,keyasint,omitempty"`
	// ValidFor is set in place of Ends if the client ends so many milliseconds after the permitted change.
	ValidFor int64 `cbor:"10,keyasint,omitempty"`
}

// hasAuthOrExpiry reports whether the rights need [ClientAuthSince]. r may be nil.
func (r *ClientPermissions) hasAuthOrExpiry() bool {
	return r != nil && (r.Auth != AuthKey || r.Login != nil || r.Ends != 0 || r.ValidFor != 0)
}

func (r *ClientPermissions) hasLoginOptions() bool {
	return r != nil && r.Login.HasOptions() || r.hasChangedLogin()
}

func (r *ClientPermissions) toClient() *Client {
	return &Client{
		Fingerprint: r.Fingerprint, Name: r.Name, Role: r.Role, Prefixes: r.Prefixes, Verbs: r.Verbs, Limits: r.Limits,
		Auth: r.Auth, Login: r.Login, Ends: r.Ends,
	}
}

// clientPermissions returns nil if there is no such client.
func (v *View) clientPermissions(f dkek.Fingerprint) *ClientPermissions {
	c, ok := v.Client(f)
	if !ok {
		return nil
	}
	return &ClientPermissions{
		Fingerprint: f, Name: c.Name, Role: c.Role, Prefixes: c.Prefixes, Verbs: c.Verbs, Limits: c.Limits,
		Auth: c.Auth, Login: c.Login, Ends: c.Ends,
	}
}

func (r *ClientPermissions) validate(version uint64, isNew bool) *Error {
	if r == nil {
		return nil
	}
	if len(r.Prefixes) > MaxClientPrefixes || len(r.Limits) > MaxUseLimits || !r.Verbs.isSubsetOf(AllVerbs) {
		return refuse(BadRequest, "a client has known verbs, and up to %d prefixes and %d limits", MaxClientPrefixes, MaxUseLimits)
	}
	for _, l := range r.Limits {
		if err := l.validate(version); err != nil {
			return err
		}
	}
	for _, text := range append([]string{string(r.Role)}, r.Prefixes...) {
		if err := validateText("role or prefix", text, MaxKeyNameLen); err != nil {
			return err
		}
	}
	hash := r.Fingerprint
	if !isNew && r.Login != nil { // a login keeps its fingerprint when it is changed
		hash = r.Login.Fingerprint()
	}
	return cmp.Or(validateClientName(version, r.Role, r.Name), validateClientAuth(r.Auth, r.Role, hash, r.Login),
		validateExpiry(r.Ends, r.ValidFor))
}

// isSubsetOf tells whether a client may do nothing that it could not do before. before is nil for a new one.
func (r *ClientPermissions) isSubsetOf(before *ClientPermissions) bool {
	if before == nil || r.Name != before.Name || r.Role != before.Role || r.Auth != before.Auth {
		return false
	}
	if r.toClient().hasAccessBeyond(before.toClient()) {
		return false
	}
	return limitsAtLeastAsStrict(r.Limits, before.Limits)
}

// limitsAtLeastAsStrict reports whether each former limit is kept or made stricter.
func limitsAtLeastAsStrict(limits, former []UseLimit) bool {
	for _, had := range former {
		if !slices.ContainsFunc(limits, func(l UseLimit) bool { return l.isAtLeastAsStrict(had) }) {
			return false
		}
	}
	return true
}

// isAtLeastAsStrict tells whether a limit is on the same keys as another, and allows no use that the other refuses.
// The period must stay, since nodes begin to count anew for another one.
func (l UseLimit) isAtLeastAsStrict(other UseLimit) bool {
	counts := other.Count == 0 || l.Count != 0 && l.Count <= other.Count && l.Seconds == other.Seconds
	return l.Keys == other.Keys && counts && l.Hours.isSubsetOf(other.Hours)
}

// isSubsetOf compares hours of one zone only, since the state does not know the zones. nil is always.
func (h *UseHours) isSubsetOf(other *UseHours) bool {
	if other == nil {
		return true
	}
	if h == nil || h.Zone != other.Zone {
		return false
	}
	for day := range 7 {
		for minute := range uint16(minutesPerDay) {
			if h.contains(day, minute) && !other.contains(day, minute) {
				return false
			}
		}
	}
	return true
}

func (h *UseHours) contains(day int, minute uint16) bool {
	today, yesterday := h.Days&(1<<day) != 0, h.Days&(1<<((day+6)%7)) != 0
	if h.From < h.Until {
		return today && h.From <= minute && minute < h.Until
	}
	return today && h.From <= minute || yesterday && minute < h.Until
}
