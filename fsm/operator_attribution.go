package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// authorsSince is the command version from which rows say who made them.
const authorsSince = 8

// The roles of authors.
const (
	AuthorOperator = "operator"
	AuthorClient   = "client"
	AuthorMember   = "member" // for the program that embeds it
)

// Author is who asked for a command, by the proposing member's word, with the name and role of that time.
type Author struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
	Name        string           `cbor:"2,keyasint"`
	Role        string           `cbor:"3,keyasint"`
}

// Act says who did something that lasts. Rows from before version 8 have none.
type Act struct {
	By Author `cbor:"1,keyasint"`
	// AcceptedBy is the operator who let it stand after its author was removed. See [Accept].
	AcceptedBy *Author `cbor:"2,keyasint,omitempty"`
}

// ClientActs says who added a client, and who last gave it rights.
type ClientActs struct {
	Added   *Act `cbor:"1,keyasint,omitempty"`
	Granted *Act `cbor:"2,keyasint,omitempty"`
}

// Operator returns the operator who is responsible for the act: who accepted it, or else who did it.
// It returns false for a nil act, and for that of a client or a member.
func (a *Act) Operator() (Author, bool) {
	switch {
	case a == nil:
		return Author{}, false
	case a.AcceptedBy != nil:
		return *a.AcceptedBy, true
	}
	return a.By, a.By.Role == AuthorOperator
}

// ByClient tells whether a client did the act. It returns false for a nil act.
func (a *Act) ByClient() bool { return a != nil && a.By.Role == AuthorClient }

// ByFormerOperator tells whether the operator who is responsible for an act has been removed.
func (v *View) ByFormerOperator(a *Act) bool {
	author, ok := a.Operator()
	if !ok {
		return false
	}
	_, still := v.Operator(author.Fingerprint)
	return !still
}

// act returns the caller's act, and nil below the version that records it.
func (t *txn) act() *Act {
	if t.version() < authorsSince {
		return nil
	}
	by := Author{Fingerprint: t.who()}
	if o, ok := t.Operator(by.Fingerprint); ok {
		by.Name, by.Role = o.Name, AuthorOperator
	} else if c, ok := t.Client(by.Fingerprint); ok {
		by.Name, by.Role = c.Name, AuthorClient
	} else if m, ok := t.MemberByFingerprint(by.Fingerprint); ok {
		by.Name, by.Role = m.Name, AuthorMember
	}
	return &Act{By: by}
}

// endFormerTokens removes the join tokens of operators who are removed.
func (t *txn) endFormerTokens() {
	for _, token := range slices.Collect(t.Tokens()) {
		if t.ByFormerOperator(token.Made) {
			t.remove(token)
			t.audit("token remove", token.Name, "it was made by "+token.Made.By.Name+", who is no longer an operator", token.facts())
		}
	}
}

// Accept lets a client or a pending deletion of a former operator stand, at an operator's request, who is
// then responsible for it. It changes no right and no time. Since version 8.
type Accept struct {
	// Client is the client to accept, unless Key is set.
	Client dkek.Fingerprint `cbor:"1,keyasint,omitzero"`
	// Key and Version name the deletion to accept; version 0 means all.
	Key     string `cbor:"2,keyasint,omitempty"`
	Version uint64 `cbor:"3,keyasint,omitempty"`
}

func (*Accept) Kind() Kind { return KindAccept }

func (b *Accept) apply(t *txn) (Value, *Error) {
	if err := t.byOperator(); err != nil {
		return Value{}, err
	}
	switch {
	case b.Key == "" && b.Version == 0:
		return Value{}, b.client(t)
	case b.Client == dkek.Fingerprint{}:
		return Value{}, b.deletion(t)
	}
	return Value{}, refuse(BadRequest, "want a client or a key, not both")
}

func (b *Accept) client(t *txn) *Error {
	client, ok := t.Client(b.Client)
	if !ok {
		return refuse(NotFound, "no such client")
	}
	next := *client
	next.Acts = ClientActs{Added: t.accepted(client.Acts.Added), Granted: t.accepted(client.Acts.Granted)}
	if next.Acts == client.Acts {
		return refuse(WrongState, "client %s is not from a former operator, or is accepted already", client.Name)
	}
	t.put(&next)
	t.audit("client accept", client.Name, "", client.facts())
	return nil
}

func (b *Accept) deletion(t *txn) *Error {
	key, err := t.userKey(Manage, b.Key)
	if err != nil {
		return err
	}
	var formers []string
	_, err = t.changeVersions(key, b.Version, func(v *Version) bool {
		left := v.State == Pending && t.ByFormerOperator(v.Deleted)
		if left {
			formers = append(formers, v.Deleted.By.Name+":"+v.Deleted.By.Fingerprint.String())
		}
		v.Deleted = t.accepted(v.Deleted)
		return left
	})
	if err != nil && err.Code == WrongState {
		return refuse(WrongState, "%s has no pending deletion from a former operator, or that is accepted already", versionName(b.Key, b.Version))
	}
	if err != nil {
		return err
	}
	t.audit("key accept deletion", versionName(b.Key, b.Version), "", fact("deleted_by", slices.Compact(formers)...))
	return nil
}

// accepted returns a former operator's act as accepted by the caller, and any other act as it is.
func (t *txn) accepted(a *Act) *Act {
	if !t.ByFormerOperator(a) {
		return a
	}
	return &Act{By: a.By, AcceptedBy: &t.act().By}
}
