package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// Role is the role of a [Client]. Operators are not clients; see [OperatorSet].
type Role string

// The roles of clients.
const (
	// RoleUser may perform its verbs on the keys whose names match its prefixes.
	RoleUser Role = "user"
	// RoleAuditor has read-only access.
	RoleAuditor Role = "auditor"
	// RoleApprover approves and denies requests for the keys whose approval rule ([KeyRule]) names
	// it. The role requires command version 8.
	RoleApprover Role = "approver"
	// RoleFetcher may only fetch backups. Adding such a client or postponing its expiry requires a
	// [Permit], even without dual control. The role requires command version 13.
	RoleFetcher Role = "fetcher"
)

// Client is a program or person that may call the cluster's API. Operators manage clients with the
// commands [ClientAdd], [ClientSet], [ClientLimit] and [ClientRemove].
//
// A client authenticates with a key, with a client token or, if it is a login, with a JWT. A login has a
// binding, which specifies the issuer and the claims of the JWTs that are accepted.
//
// A Client is a row of [TableClients]. Its primary key, as reported in [Change.Key], is the 32-byte
// fingerprint.
type Client struct {
	// Fingerprint identifies the client. Depending on Auth, it is the hash of the client's public key,
	// of its client token, or of the binding with which it was added.
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
	Name        string           `cbor:"2,keyasint"` // unique among the clients
	Role        Role             `cbor:"3,keyasint"`

	// Prefixes and Verbs are the permissions of a client with [RoleUser]. It may perform the verbs on
	// keys whose names begin with one of the prefixes. The empty prefix matches every key.
	Prefixes []string `cbor:"4,keyasint,omitempty"`
	Verbs    Verbs    `cbor:"5,keyasint,omitempty"`

	// Index is the log index of the command that added the client.
	Index uint64 `cbor:"6,keyasint"`

	// Limits restrict how often and when the client may use keys. They are sorted by
	// [UseLimit.Keys], and were introduced in command version 6.
	Limits []UseLimit `cbor:"7,keyasint,omitempty"`

	// The following fields were introduced in command version 8.

	// Acts records who added the client, and who last extended its access. Relaxing a usage limit does
	// not count as an extension.
	Acts ClientActs `cbor:"8,keyasint,omitzero"`
	// Public is an approver's public key, as a DER SubjectPublicKeyInfo. Other roles have none.
	Public []byte `cbor:"9,keyasint,omitempty"`

	// The following fields were introduced in command version 11.

	// Auth is the client's authentication method.
	Auth ClientAuth `cbor:"10,keyasint,omitempty"`
	// Login is the client's current binding. It is nil unless Auth is [AuthLogin].
	Login *LoginBinding `cbor:"11,keyasint,omitempty"`
	// Ends is the expiry: the log time, in Unix milliseconds, from which the client has no access.
	// Zero means that the client never expires.
	Ends int64 `cbor:"12,keyasint,omitempty"`
	// EndSet is the log time at which Ends got its current value, or zero if there is no expiry.
	EndSet int64 `cbor:"13,keyasint,omitempty"`

	// The following fields were introduced in command version 12.

	// FirstLogin is the binding with which the client was added. It is nil until Login is changed.
	// After such a change, Fingerprint is still the hash of FirstLogin. The field lets a node confirm
	// that Fingerprint belongs to a login, and not to a key or a token. JWTs are not verified against it.
	FirstLogin *LoginBinding `cbor:"14,keyasint,omitempty"`
	// Shortenings counts how often the login's session length has been reduced. Each session records
	// the count at its creation, so an increment invalidates all existing sessions.
	Shortenings uint64 `cbor:"15,keyasint,omitempty"`
}

func (*Client) table() Table         { return TableClients }
func (c *Client) primaryKey() string { return string(c.Fingerprint[:]) }

// ClientAdd is the command with which an operator adds a client. It fails if the name or the
// fingerprint is already in use; [ClientSet] modifies an existing client. See [Client] for the
// meaning of the fields.
type ClientAdd struct {
	Name        string           `cbor:"1,keyasint"`
	Fingerprint dkek.Fingerprint `cbor:"2,keyasint"`
	Role        Role             `cbor:"3,keyasint"`
	Prefixes    []string         `cbor:"4,keyasint,omitempty"` // must be sorted and distinct
	Verbs       Verbs            `cbor:"5,keyasint,omitempty"`
	Public      []byte           `cbor:"6,keyasint,omitempty"` // approvers only; requires command version 8

	// The remaining fields require command version 11.

	Limits []UseLimit    `cbor:"7,keyasint,omitempty"`
	Auth   ClientAuth    `cbor:"8,keyasint,omitempty"`
	Login  *LoginBinding `cbor:"9,keyasint,omitempty"`
	// Ends and ValidFor specify the expiry, and at most one may be set. Ends is a log time in Unix
	// milliseconds. ValidFor is a duration in milliseconds from the time of the command.
	Ends     int64 `cbor:"10,keyasint,omitempty"`
	ValidFor int64 `cbor:"11,keyasint,omitempty"`
}

// Kind implements [Body].
func (*ClientAdd) Kind() Kind { return KindClientAdd }

// minVersion returns the lowest command version that supports all the fields that are set.
func (b *ClientAdd) minVersion() uint64 {
	hasAuth := b.Auth != AuthKey || b.Login != nil
	hasExpiry := b.Ends != 0 || b.ValidFor != 0
	switch {
	case b.Login.HasOptions():
		return loginOptionsSince
	case hasAuth || hasExpiry:
		return clientAuthSince
	case len(b.Limits) > 0:
		return inlineLimitsSince
	case len(b.Public) > 0:
		return approversSince
	}
	return 1
}

func (b *ClientAdd) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	if err := b.validate(t.clusterVersion()); err != nil {
		return Value{}, err
	}
	if err := b.checkUnique(t); err != nil {
		return Value{}, err
	}
	if err := t.clientQuota().checkCapacity(); err != nil {
		return Value{}, err
	}

	client := &Client{
		Fingerprint: b.Fingerprint,
		Name:        b.Name,
		Role:        b.Role,
		Prefixes:    b.Prefixes,
		Verbs:       b.Verbs,
		Index:       t.logIndex,
		Acts:        ClientActs{Added: t.callerAttribution(), Granted: t.callerAttribution()},
		Public:      b.Public,
		Auth:        b.Auth,
		Login:       b.Login,
	}
	client.setExpiry(t.now, b.Ends, b.ValidFor)
	if client.Expired(t.now) {
		return Value{}, refuse(BadRequest, "the expiry time of client %s, %s, is in the past: specify a later time",
			b.Name, formatUnixMilli(client.Ends))
	}
	if err := client.setLimits(t.clusterVersion(), b.Limits...); err != nil {
		return Value{}, err
	}

	t.putRow(client)
	// A client with this fingerprint may have been removed before, perhaps because its credential was
	// stolen. If the state has a record of that, delete the record and mark the client as revived in the
	// audit record.
	revivedAttrs := t.clearRemovedClient(b.Fingerprint)
	t.audit("client add", b.Name, string(b.Role)+" "+b.Verbs.String(), client.auditAttrs(), revivedAttrs)
	return Value{}, nil
}

// checkUnique checks that the new client's fingerprint and name are not already in use.
func (b *ClientAdd) checkUnique(t *txn) *Error {
	// checkIdentityUnused refuses the fingerprint of any client, operator or member, but its message
	// refers to a key. A duplicate client token or login gets a more accurate message here.
	if existing, ok := t.Client(b.Fingerprint); ok && existing.Auth != AuthKey {
		bindingWasChanged := existing.FirstLogin != nil
		return refuse(Exists, "client %s already has the same %s%s", existing.Name, existing.Auth,
			valueIf(bindingWasChanged, ", or was added with it"))
	}
	if err := t.checkIdentityUnused(b.Fingerprint); err != nil {
		return err
	}
	// An existing login may have been changed to the binding that the new client has. That login still has
	// its original fingerprint, so the checks above miss it.
	bindingHash := b.Fingerprint // the two are equal for a new login
	if err := t.checkLoginUnique(bindingHash, b.Fingerprint /* the client to skip */); err != nil {
		return err
	}
	for existing := range t.Clients() {
		if existing.Name == b.Name {
			return refuse(Exists, "client %s already exists: remove it first, or choose another name", b.Name)
		}
	}
	return nil
}

// validate performs the checks that depend only on the command and the command version. The limits
// are checked separately, by [Client.setLimits].
func (b *ClientAdd) validate(version uint64) *Error {
	if err := validateClientName(version, b.Role, b.Name); err != nil {
		return err
	}
	if b.Fingerprint == (dkek.Fingerprint{}) {
		return refuse(BadRequest, "malformed request: a client must have a fingerprint")
	}
	if err := validateClientAuth(b.Auth, b.Role, b.Fingerprint, b.Login); err != nil {
		return err
	}
	if err := validateExpiry(b.Ends, b.ValidFor); err != nil {
		return err
	}
	return b.validateRoleAndPermissions(version)
}

// validateRoleAndPermissions checks that the role is known, and that the verbs and prefixes are valid for it.
//
// All members must refuse a command with the same error, even those whose build knows only users and
// auditors. An approver without a public key is therefore refused as an unknown role, and so is a fetcher
// below [fetchersSince].
func (b *ClientAdd) validateRoleAndPermissions(version uint64) *Error {
	switch {
	case len(b.Public) > 0: // only an approver has a public key
		return b.validateApprover()
	case b.Role == RoleFetcher && version >= fetchersSince: // below that, refuse it exactly as older builds do
		return b.validateFetcher()
	case b.Role == RoleAuditor && (len(b.Prefixes) > 0 || b.Verbs != 0):
		return refuse(BadRequest, "an auditor cannot have key prefixes or verbs: omit them, or choose the role user")
	case b.Role == RoleUser && (len(b.Prefixes) == 0 || b.Verbs == 0):
		return refuse(BadRequest, "a client with the role user requires at least one key prefix and one verb")
	case b.Role != RoleAuditor && b.Role != RoleUser:
		return refuse(BadRequest, "unknown role %.40q: use a role such as %s or %s", b.Role, RoleUser, RoleAuditor)
	case !b.Verbs.isSubsetOf(AllVerbs):
		return refuse(BadRequest, "malformed request: the client's permissions contain an unknown verb")
	case len(b.Prefixes) > MaxClientPrefixes:
		return refuse(TooMany, "a client can have at most %d key prefixes", MaxClientPrefixes)
	case !slices.IsSorted(b.Prefixes) || len(slices.Compact(slices.Clone(b.Prefixes))) != len(b.Prefixes):
		return refuse(BadRequest, "malformed request: a client's key prefixes must be distinct and sorted")
	}

	for _, prefix := range b.Prefixes {
		if prefix != "" && validateKeyName(version, prefix) != nil {
			return refuse(BadRequest, "invalid prefix %.40q: must be the beginning of a valid key name", prefix)
		}
	}
	return nil
}

// ClientRemove is the command with which an operator removes a client. If the client is an approver, the
// command also cancels the open ceremonies that the client has approved, and those that propose an
// approval rule with the client as an approver.
type ClientRemove struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
}

// Kind implements [Body].
func (*ClientRemove) Kind() Kind { return KindClientRemove }

func (b *ClientRemove) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	client, ok := t.Client(b.Fingerprint)
	if !ok {
		return Value{}, refuse(NotFound, "no such client: %v", b.Fingerprint)
	}
	t.removeClient(client, "" /* detail */)
	t.voidApproverCeremonies(client)
	return Value{}, nil
}
