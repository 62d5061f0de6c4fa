package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// authorsSince is the command version from which rows say who made them.
const authorsSince = 8

// The roles of authors.
const (
	AuthorRoleOperator = "operator"
	AuthorRoleClient   = "client"
	AuthorRoleMember   = "member" // for the program that embeds it
)

// Author is who asked for a command, by the proposing member's word, with the name and role of that time.
type Author struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
	Name        string           `cbor:"2,keyasint"`
	Role        string           `cbor:"3,keyasint"`
}

// Attribution says who did something that lasts. Rows from before version 8 have none.
type Attribution struct {
	By Author `cbor:"1,keyasint"`
	// AcceptedBy is the operator who let it stand after its author was removed. See [Accept].
	AcceptedBy *Author `cbor:"2,keyasint,omitempty"`
}

// ClientActs says who added a client, and who last gave it rights.
type ClientActs struct {
	Added   *Attribution `cbor:"1,keyasint,omitempty"`
	Granted *Attribution `cbor:"2,keyasint,omitempty"`
}

// Operator returns the operator who is responsible for the act: who accepted it, or else who did it.
// It returns false for a nil act, and for that of a client or a member.
func (a *Attribution) Operator() (Author, bool) {
	switch {
	case a == nil:
		return Author{}, false
	case a.AcceptedBy != nil:
		return *a.AcceptedBy, true
	}
	return a.By, a.By.Role == AuthorRoleOperator
}

// ByClient tells whether a client did the act. It returns false for a nil act.
func (a *Attribution) ByClient() bool { return a != nil && a.By.Role == AuthorRoleClient }

// ByFormerOperator tells whether the operator who is responsible for an act has been removed.
func (v *View) ByFormerOperator(a *Attribution) bool {
	author, ok := a.Operator()
	if !ok {
		return false
	}
	_, still := v.Operator(author.Fingerprint)
	return !still
}

// callerAttribution returns the caller's act, and nil below the version that records it.
func (t *txn) callerAttribution() *Attribution {
	if t.clusterVersion() < authorsSince {
		return nil
	}
	by := Author{Fingerprint: t.caller()}
	if o, ok := t.Operator(by.Fingerprint); ok {
		by.Name, by.Role = o.Name, AuthorRoleOperator
	} else if c, ok := t.Client(by.Fingerprint); ok {
		by.Name, by.Role = c.Name, AuthorRoleClient
	} else if m, ok := t.MemberByFingerprint(by.Fingerprint); ok {
		by.Name, by.Role = m.Name, AuthorRoleMember
	}
	return &Attribution{By: by}
}

// revokeOrphanedTokens removes the join tokens of operators who are removed.
func (t *txn) revokeOrphanedTokens() {
	for _, token := range slices.Collect(t.Tokens()) {
		if t.ByFormerOperator(token.Made) {
			t.removeRow(token)
			t.audit("token remove", token.Name, "it was made by "+token.Made.By.Name+", who is no longer an operator", token.auditAttrs())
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
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	switch {
	case b.Key == "" && b.Version == 0:
		return Value{}, b.acceptClient(t)
	case b.Client == dkek.Fingerprint{}:
		return Value{}, b.acceptDeletion(t)
	}
	return Value{}, refuse(BadRequest, "want a client or a key, not both")
}

func (b *Accept) acceptClient(t *txn) *Error {
	client, ok := t.Client(b.Client)
	if !ok {
		return refuse(NotFound, "no such client")
	}
	next := *client
	next.Acts = ClientActs{Added: t.acceptedAttribution(client.Acts.Added), Granted: t.acceptedAttribution(client.Acts.Granted)}
	if next.Acts == client.Acts {
		return refuse(WrongState, "client %s is not from a former operator, or is accepted already", client.Name)
	}
	t.putRow(&next)
	t.audit("client accept", client.Name, "", client.auditAttrs())
	return nil
}

func (b *Accept) acceptDeletion(t *txn) *Error {
	key, err := t.authoriseAndGetKey(Manage, b.Key)
	if err != nil {
		return err
	}
	var formers []string
	_, err = t.updateVersions(key, b.Version, func(v *Version) bool {
		left := v.State == Pending && t.ByFormerOperator(v.Deleted)
		if left {
			formers = append(formers, v.Deleted.By.Name+":"+v.Deleted.By.Fingerprint.String())
		}
		v.Deleted = t.acceptedAttribution(v.Deleted)
		return left
	})
	if err != nil && err.Code == WrongState {
		return refuse(WrongState, "%s has no pending deletion from a former operator, or that is accepted already", versionName(b.Key, b.Version))
	}
	if err != nil {
		return err
	}
	t.audit("key accept deletion", versionName(b.Key, b.Version), "", newAttrs("deleted_by", slices.Compact(formers)...))
	return nil
}

// acceptedAttribution returns a former operator's act as accepted by the caller, and any other act as it is.
func (t *txn) acceptedAttribution(a *Attribution) *Attribution {
	if !t.ByFormerOperator(a) {
		return a
	}
	return &Attribution{By: a.By, AcceptedBy: &t.callerAttribution().By}
}
