package fsm

import (
	"cmp"
	"math/bits"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
)

// ClientPermissions holds the fields of a [Client] that define its identity and its access. See
// Client for their meaning.
//
// A login is a client that authenticates with a JWT instead of a key. Its binding specifies which
// JWTs are accepted, and its fingerprint is the hash of the binding with which it was added.
//
// Under dual control, the operators must approve any change that grants a client more access. The
// state machine compares the permissions before and after a command to detect such a change, and a
// [Permit] contains both sets so that the operators can see what they approve.
type ClientPermissions struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
	Name        string           `cbor:"2,keyasint"`
	Role        Role             `cbor:"3,keyasint"`
	Prefixes    []string         `cbor:"4,keyasint,omitempty"`
	Verbs       Verbs            `cbor:"5,keyasint,omitempty"`
	Limits      []UseLimit       `cbor:"6,keyasint,omitempty"`

	// The remaining fields require command version 11.

	Auth  ClientAuth    `cbor:"7,keyasint,omitempty"`
	Login *LoginBinding `cbor:"8,keyasint,omitempty"` // a login's binding, which specifies the accepted JWTs
	// Ends is the expiry time in Unix milliseconds, or zero.
	Ends int64 `cbor:"9,keyasint,omitempty"`
	// ValidFor is set instead of Ends if the expiry is relative: the client then expires this many
	// milliseconds after the approved change is applied.
	ValidFor int64 `cbor:"10,keyasint,omitempty"`
}

// hasAuthOrExpiry reports whether r uses a field that requires [clientAuthSince]. It returns false
// if r is nil.
func (r *ClientPermissions) hasAuthOrExpiry() bool {
	if r == nil {
		return false
	}
	hasAuth := r.Auth != AuthKey || r.Login != nil
	hasExpiry := r.Ends != 0 || r.ValidFor != 0
	return hasAuth || hasExpiry
}

// hasLoginOptions reports whether r has a login that requires command version [loginOptionsSince].
// That is the case if the binding uses an option of that version, such as a discovery URL, or has
// been changed since the client was added. It returns false if r is nil.
func (r *ClientPermissions) hasLoginOptions() bool {
	return r != nil && (r.Login.HasOptions() || r.hasChangedLogin())
}

// toClient returns a Client with these permissions. ValidFor has no counterpart and is dropped.
func (r *ClientPermissions) toClient() *Client {
	return &Client{
		Fingerprint: r.Fingerprint,
		Name:        r.Name,
		Role:        r.Role,
		Prefixes:    r.Prefixes,
		Verbs:       r.Verbs,
		Limits:      r.Limits,
		Auth:        r.Auth,
		Login:       r.Login,
		Ends:        r.Ends,
	}
}

// clientPermissions returns the permissions of a client, or nil if there is no such client.
func (v *View) clientPermissions(fingerprint dkek.Fingerprint) *ClientPermissions {
	c, ok := v.Client(fingerprint)
	if !ok {
		return nil
	}
	return &ClientPermissions{
		Fingerprint: fingerprint,
		Name:        c.Name,
		Role:        c.Role,
		Prefixes:    c.Prefixes,
		Verbs:       c.Verbs,
		Limits:      c.Limits,
		Auth:        c.Auth,
		Login:       c.Login,
		Ends:        c.Ends,
	}
}

// validate checks that the permissions in a permit are well formed at the given command version.
// isNew specifies that they describe a client that is yet to be added. A nil r is valid.
func (r *ClientPermissions) validate(version uint64, isNew bool) *Error {
	if r == nil {
		return nil
	}
	if len(r.Prefixes) > MaxClientPrefixes || len(r.Limits) > MaxUseLimits || !r.Verbs.isSubsetOf(AllVerbs) {
		return refuse(BadRequest,
			"invalid permissions: a client can have at most %d prefixes and %d limits; every verb must be valid",
			MaxClientPrefixes, MaxUseLimits)
	}
	for _, limit := range r.Limits {
		if err := limit.validate(version); err != nil {
			return err
		}
	}
	for _, text := range append([]string{string(r.Role)}, r.Prefixes...) {
		if err := validateText("role or prefix", text, MaxKeyNameLen); err != nil {
			return err
		}
	}

	// validateClientAuth requires a login's fingerprint to be the hash of its binding. That need not
	// hold for an existing client, which retains its fingerprint when its binding is changed. For such a
	// client, pass the hash itself, so that this one comparison always succeeds.
	fingerprint := r.Fingerprint
	if !isNew && r.Login != nil {
		fingerprint = r.Login.Fingerprint()
	}
	return cmp.Or( // the first error, if any
		validateClientName(version, r.Role, r.Name),
		validateClientAuth(r.Auth, r.Role, fingerprint, r.Login),
		validateExpiry(r.Ends, r.ValidFor))
}

// isSubsetOf reports whether r is known to allow nothing beyond before, the same client's previous
// permissions. Any change to a login's binding makes the result false. So does a nil before, which
// stands for a new client.
func (r *ClientPermissions) isSubsetOf(before *ClientPermissions) bool {
	if before == nil {
		return false
	}
	if r.Name != before.Name || r.Role != before.Role || r.Auth != before.Auth {
		return false
	}
	if r.toClient().hasAccessBeyond(before.toClient()) {
		return false
	}
	return limitsAtLeastAsStrict(r.Limits, before.Limits)
}

// limitsAtLeastAsStrict reports whether, for each limit in baseline, limits contains one that is at
// least as strict.
func limitsAtLeastAsStrict(limits, baseline []UseLimit) bool {
	for _, required := range baseline {
		if !slices.ContainsFunc(limits, func(l UseLimit) bool { return l.isAtLeastAsStrict(required) }) {
			return false
		}
	}
	return true
}

// isAtLeastAsStrict reports whether l selects the same keys as other, and allows no operation that
// other refuses. Counts are compared only if the periods are equal. The nodes restart their counters when
// the period changes, so even a lower count could then allow additional operations.
func (l UseLimit) isAtLeastAsStrict(other UseLimit) bool {
	if l.Keys != other.Keys {
		return false
	}
	if other.Count != 0 { // zero means unlimited
		if l.Count == 0 || l.Count > other.Count || l.Seconds != other.Seconds {
			return false
		}
	}
	return l.Hours.isSubsetOf(other.Hours)
}

// isSubsetOf reports whether other allows every minute of the week that h allows. A nil *UseHours
// allows all times. The result is false for windows in different time zones, because the state
// machine has no time zone data with which to compare them.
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

// contains reports whether the window is open at the given minute after midnight on the given day of
// the week, where 0 is Sunday.
func (h *UseHours) contains(day int, minute uint16) bool {
	// Days has one bit for each day on which the window opens. From and Until are minutes after midnight.
	opensToday := h.Days&(1<<day) != 0
	if h.From < h.Until {
		return opensToday && h.From <= minute && minute < h.Until
	}
	// The window spans midnight, so it may still be open from the previous day.
	yesterday := (day + 6) % 7
	openedYesterday := h.Days&(1<<yesterday) != 0
	return (opensToday && h.From <= minute) || (openedYesterday && minute < h.Until)
}

// fetchersSince is the command version that introduced fetchers. A fetcher is a client with [RoleFetcher],
// such as a scheduled job, which may download the cluster's backups and do nothing else.
const fetchersSince = 13

// validateFetcher checks that a new fetcher has no permissions or limits for keys. A fetcher must also
// authenticate with a private key, which [validateClientAuth] checks.
func (b *ClientAdd) validateFetcher() *Error {
	if len(b.Prefixes) > 0 || b.Verbs != 0 || len(b.Limits) > 0 {
		return refuse(BadRequest, "a fetcher can only fetch backups: it cannot have prefixes, verbs or limits")
	}
	return nil
}

// mayNeedPermit reports whether a command can need a [Permit]. Under dual control, any command can.
// Otherwise an import into a key with an approval rule can, or its rotation, and so can a command that adds
// or changes a fetcher: a fetcher receives every wrapped key, unattended and for as long as it exists, so no
// single operator may grant that access.
func (v *View) mayNeedPermit(body Body) bool {
	if v.DualControl() {
		return true
	}
	switch b := body.(type) {
	case *ClientAdd:
		return b.Role == RoleFetcher
	case *ClientSet:
		client, ok := v.Client(b.Fingerprint)
		return ok && client.Role == RoleFetcher
	case *KeyImport:
		return v.ImportNeedsApproval(b.Name)
	case *KeyImportAt:
		return v.ImportNeedsApproval(b.Import.Name)
	case *KeyRotate, *KeySchedule, *KeyCreate:
		return v.Count(TableRules) > 0
	}
	return false
}

// Verbs is a bit set of actions. It specifies what a client is permitted to do ([Client.Verbs]), and
// which operations a key may be used for ([Key.Usage]).
type Verbs uint32

// The individual verbs. Their values are stored in the replicated state and must not change.
const (
	Create   Verbs = 1 << iota // create a key
	Sign                       // sign with a key
	Verify                     // verify a signature
	Encrypt                    // encrypt with a key
	Decrypt                    // decrypt with a key
	Derive                     // derive a shared secret (ECDH)
	MAC                        // compute a message authentication code
	Rotate                     // add a new version to a key
	Manage                     // administer a key, for example enable, disable, delete or label it
	List                       // list keys and read their public keys
	Random                     // obtain random bytes from a device
	verbsEnd                   // the first unused bit

	// AllVerbs is the set of all verbs.
	AllVerbs = verbsEnd - 1
	// KeyVerbs is the set of cryptographic operations, the only verbs that a key's usage can contain.
	KeyVerbs = Sign | Verify | Encrypt | Decrypt | Derive | MAC
)

// verbNames[i] is the name of the verb 1<<i.
var verbNames = [...]string{
	"create", "sign", "verify", "encrypt", "decrypt", "derive", "mac", "rotate", "manage", "list", "random",
}

// String returns the names of the verbs in v, separated by commas.
func (v Verbs) String() string { return strings.Join(v.Names(), ",") }

// Names returns the names of the verbs in v, in the order in which the constants are declared. It
// ignores unknown bits.
func (v Verbs) Names() []string {
	names := make([]string, 0, bits.OnesCount32(uint32(v)))
	for i, name := range verbNames {
		if v&(1<<i) != 0 {
			names = append(names, name)
		}
	}
	return names
}

// ParseVerbs returns the set of verbs with the given names. It is the inverse of [Verbs.Names], and
// returns an [Error] if a name is unknown.
func ParseVerbs(names []string) (Verbs, error) {
	var verbs Verbs
	for _, name := range names {
		i := slices.Index(verbNames[:], name)
		if i < 0 {
			return 0, refuse(BadRequest, "unknown verb %.40q: must be one of %s", name, AllVerbs)
		}
		verbs |= 1 << i
	}
	return verbs, nil
}

// isSubsetOf reports whether every verb in v is also in other.
func (v Verbs) isSubsetOf(other Verbs) bool { return v&^other == 0 }
