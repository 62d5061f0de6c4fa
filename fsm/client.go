package fsm

import (
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// Role is what a client is for. Operators are in a table of their own.
type Role string

const (
	RoleUser    Role = "user"    // verbs on keys under its prefixes
	RoleAuditor Role = "auditor" // reads everything, changes nothing
	// RoleApprover approves and denies what the rules that name it demand approvals for. Since version 8.
	RoleApprover Role = "approver"
)

// Client is a program or person that may use the API. Its change key is the
// fingerprint, 32 bytes.
type Client struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
	Name        string           `cbor:"2,keyasint"` // unique
	Role        Role             `cbor:"3,keyasint"`
	// Prefixes are the beginnings of the key names that it may act on; the empty
	// prefix matches every key.
	Prefixes []string `cbor:"4,keyasint,omitempty"`
	Verbs    Verbs    `cbor:"5,keyasint,omitempty"`
	Index    uint64   `cbor:"6,keyasint"`
	// Limits are ascending by Keys. Since command version 6.
	Limits []UseLimit `cbor:"7,keyasint,omitempty"`
	// Acts says who added it and who last gave it rights. Since command version 8.
	Acts ClientActs `cbor:"8,keyasint,omitzero"`
	// Public is the key of an approver, DER SubjectPublicKeyInfo. Since command version 8.
	Public []byte `cbor:"9,keyasint,omitempty"`
	// Auth says what Fingerprint is the hash of: a key, a token, or Login. Since command version 11.
	Auth  ClientAuth    `cbor:"10,keyasint,omitempty"`
	Login *LoginBinding `cbor:"11,keyasint,omitempty"`
	// Ends is the log time from which it has no rights; 0: never. EndSet is when it got that end. Since command
	// version 11.
	Ends   int64 `cbor:"12,keyasint,omitempty"`
	EndSet int64 `cbor:"13,keyasint,omitempty"`
	// FirstLogin is set once Login was changed. It is the binding that Fingerprint is the hash of, and so shows that
	// this is no key's or token's fingerprint. It admits no JWT. Since command version 12.
	FirstLogin *LoginBinding `cbor:"14,keyasint,omitempty"`
	// Shortenings counts the changes to a shorter session length. Each ends all sessions. Since command version 12.
	Shortenings uint64 `cbor:"15,keyasint,omitempty"`
}

func (*Client) table() Table         { return TableClients }
func (c *Client) primaryKey() string { return string(c.Fingerprint[:]) }

// ClientAdd adds a client, at an operator's request. A name that is taken is refused:
// [ClientSet] changes that client.
type ClientAdd struct {
	Name        string           `cbor:"1,keyasint"`
	Fingerprint dkek.Fingerprint `cbor:"2,keyasint"`
	Role        Role             `cbor:"3,keyasint"`
	Prefixes    []string         `cbor:"4,keyasint,omitempty"` // ascending
	Verbs       Verbs            `cbor:"5,keyasint,omitempty"`
	Public      []byte           `cbor:"6,keyasint,omitempty"` // of an approver; since version 8
	Limits      []UseLimit       `cbor:"7,keyasint,omitempty"` // since version 11, as are the following
	Auth        ClientAuth       `cbor:"8,keyasint,omitempty"`
	Login       *LoginBinding    `cbor:"9,keyasint,omitempty"`
	Ends        int64            `cbor:"10,keyasint,omitempty"` // log time
	ValidFor    int64            `cbor:"11,keyasint,omitempty"` // in place of Ends: milliseconds from now
}

func (*ClientAdd) Kind() Kind { return KindClientAdd }

func (b *ClientAdd) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	if err := b.validate(t.clusterVersion()); err != nil {
		return Value{}, err
	}
	if c, ok := t.Client(b.Fingerprint); ok && c.Auth != AuthKey {
		return Value{}, refuse(Exists, "client %s has the same %s%s", c.Name, c.Auth,
			valueIf(c.FirstLogin != nil, ", or was added with it"))
	}
	if err := cmp.Or(t.checkIdentityUnused(b.Fingerprint), t.checkLoginUnique(b.Fingerprint, b.Fingerprint)); err != nil {
		return Value{}, err
	}
	for c := range t.Clients() {
		if c.Name == b.Name {
			return Value{}, refuse(Exists, "there is a client %s: remove it first", b.Name)
		}
	}
	if err := t.clientQuota().checkCapacity(); err != nil {
		return Value{}, err
	}
	acts := ClientActs{Added: t.callerAttribution(), Granted: t.callerAttribution()}
	client := &Client{Fingerprint: b.Fingerprint, Name: b.Name, Role: b.Role, Prefixes: b.Prefixes, Verbs: b.Verbs, Index: t.logIndex, Acts: acts}
	client.Public, client.Auth, client.Login = b.Public, b.Auth, b.Login
	client.setExpiry(t.now, b.Ends, b.ValidFor)
	if client.Expired(t.now) {
		return Value{}, refuse(BadRequest, "the client's end, %s, has passed", formatUnixMilli(client.Ends))
	}
	if err := client.setLimits(t.clusterVersion(), b.Limits...); err != nil {
		return Value{}, err
	}
	t.putRow(client)
	revived := t.clearRemovedClient(b.Fingerprint)
	t.audit("client add", b.Name, string(b.Role)+" "+b.Verbs.String(), client.auditAttrs(), revived)
	return Value{}, nil
}

func (b *ClientAdd) validate(version uint64) *Error {
	if err := validateClientName(version, b.Role, b.Name); err != nil {
		return err
	}
	if b.Fingerprint == (dkek.Fingerprint{}) {
		return refuse(BadRequest, "client without a fingerprint")
	}
	if err := cmp.Or(validateClientAuth(b.Auth, b.Role, b.Fingerprint, b.Login), validateExpiry(b.Ends, b.ValidFor)); err != nil {
		return err
	}
	switch {
	case len(b.Public) > 0:
		return b.validateApprover()
	case b.Role == RoleAuditor && (len(b.Prefixes) > 0 || b.Verbs != 0):
		return refuse(BadRequest, "an auditor has no prefixes and no verbs")
	case b.Role == RoleUser && (len(b.Prefixes) == 0 || b.Verbs == 0):
		return refuse(BadRequest, "a user needs a prefix and a verb")
	case b.Role != RoleAuditor && b.Role != RoleUser:
		return refuse(BadRequest, "unknown role %.40q: %s or %s", b.Role, RoleUser, RoleAuditor)
	case !b.Verbs.isSubsetOf(AllVerbs):
		return refuse(BadRequest, "unknown verb")
	case len(b.Prefixes) > MaxClientPrefixes:
		return refuse(TooMany, "%d prefixes at most", MaxClientPrefixes)
	case !slices.IsSorted(b.Prefixes) || len(slices.Compact(slices.Clone(b.Prefixes))) != len(b.Prefixes):
		return refuse(BadRequest, "prefixes: want them distinct and in order")
	}
	for _, prefix := range b.Prefixes {
		if prefix != "" && validateKeyName(version, prefix) != nil {
			return refuse(BadRequest, "prefix %.40q: want the beginning of a key's name", prefix)
		}
	}
	return nil
}

// ClientRemove removes a client.
type ClientRemove struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
}

func (*ClientRemove) Kind() Kind { return KindClientRemove }

func (b *ClientRemove) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	client, ok := t.Client(b.Fingerprint)
	if !ok {
		return Value{}, refuse(NotFound, "no such client")
	}
	t.removeClient(client, "")
	t.voidApproverCeremonies(client)
	return Value{}, nil
}
