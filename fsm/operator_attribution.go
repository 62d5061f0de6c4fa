package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// When an operator is removed, the clients that they added and the key deletions that they
// scheduled remain in effect. So that the remaining operators can review such changes, the rows
// record who made them, in an [Attribution]. An operator can then either undo a change or take
// responsibility for it with [Accept]. Join tokens that are attributed to a removed operator are
// revoked automatically.

// attributionSince is the first command version in which rows record an [Attribution].
const attributionSince = 8

// The values of [Author.Role].
const (
	AuthorRoleOperator = "operator"
	AuthorRoleClient   = "client"
	AuthorRoleMember   = "member" // a member that acts for its host program
)

// Author identifies the caller of a command, as reported by the member that proposed the command.
// Name and Role are those that the caller had when the command was applied.
type Author struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
	Name        string           `cbor:"2,keyasint"`
	Role        string           `cbor:"3,keyasint"`
}

// Attribution records who made a change. It is nil for changes that were made before command
// version 8.
type Attribution struct {
	// By is the author of the change.
	By Author `cbor:"1,keyasint"`
	// AcceptedBy is the operator who took responsibility for the change after its author was
	// removed, or nil. See [Accept].
	AcceptedBy *Author `cbor:"2,keyasint,omitempty"`
}

// ClientActs records who added a client and who granted its access.
type ClientActs struct {
	// Added records who added the client.
	Added *Attribution `cbor:"1,keyasint,omitempty"`
	// Granted records who last extended the client's access. At first that is whoever added the
	// client. Relaxing a usage limit does not update Granted.
	Granted *Attribution `cbor:"2,keyasint,omitempty"`
}

// Operator returns the operator who is responsible for the change: the one who accepted it, or else
// its author. The boolean is false if a is nil, or if a client or a member made the change.
func (a *Attribution) Operator() (Author, bool) {
	switch {
	case a == nil:
		return Author{}, false
	case a.AcceptedBy != nil:
		return *a.AcceptedBy, true
	}
	return a.By, a.By.Role == AuthorRoleOperator
}

// ByClient reports whether a client made the change. It returns false if a is nil.
func (a *Attribution) ByClient() bool { return a != nil && a.By.Role == AuthorRoleClient }

// ByFormerOperator reports whether the operator who is responsible for a change has since been
// removed. It returns false if no operator is responsible.
func (v *View) ByFormerOperator(a *Attribution) bool {
	author, ok := a.Operator()
	if !ok {
		return false
	}
	_, isStillOperator := v.Operator(author.Fingerprint)
	return !isStillOperator
}

// callerAttribution returns an attribution to the command's caller, or nil if the cluster's command
// version does not record attributions.
func (t *txn) callerAttribution() *Attribution {
	if t.clusterVersion() < attributionSince {
		return nil
	}
	author := Author{Fingerprint: t.caller()}
	if operator, ok := t.Operator(author.Fingerprint); ok {
		author.Name, author.Role = operator.Name, AuthorRoleOperator
	} else if client, ok := t.Client(author.Fingerprint); ok {
		author.Name, author.Role = client.Name, AuthorRoleClient
	} else if member, ok := t.MemberByFingerprint(author.Fingerprint); ok {
		author.Name, author.Role = member.Name, AuthorRoleMember
	}
	return &Attribution{By: author}
}

// revokeOrphanedTokens removes the join tokens whose creator is no longer an operator.
func (t *txn) revokeOrphanedTokens() {
	for _, token := range slices.Collect(t.Tokens()) {
		if t.ByFormerOperator(token.Made) {
			t.removeRow(token)
			t.audit("token remove", token.Name,
				"it was made by "+token.Made.By.Name+", who is no longer an operator", token.auditAttrs())
		}
	}
}

// Accept is the command with which an operator takes over responsibility for a client or a pending
// key deletion from a removed operator. It changes only the [Attribution], not the client's
// permissions or the time of the deletion. It requires command version 8.
type Accept struct {
	// Client is the client to accept. It must be zero if Key is set.
	Client dkek.Fingerprint `cbor:"1,keyasint,omitzero"`
	// Key and Version identify the key version whose deletion is accepted. Version 0 means all
	// versions of the key.
	Key     string `cbor:"2,keyasint,omitempty"`
	Version uint64 `cbor:"3,keyasint,omitempty"`
}

// Kind implements [Body].
func (*Accept) Kind() Kind { return KindAccept }

func (b *Accept) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	namesKey := b.Key != "" || b.Version != 0
	namesClient := b.Client != dkek.Fingerprint{}
	switch {
	case !namesKey:
		return Value{}, b.acceptClient(t)
	case !namesClient:
		return Value{}, b.acceptDeletion(t)
	}
	return Value{}, refuse(BadRequest, "specify either a client or a key, not both")
}

// acceptClient makes the caller responsible for having added the client, for having granted its
// access, or for both. The caller takes over only from a removed operator, so acceptClient fails if
// no removed operator is responsible for either.
func (b *Accept) acceptClient(t *txn) *Error {
	client, ok := t.Client(b.Client)
	if !ok {
		return refuse(NotFound, "no such client")
	}
	updated := *client
	updated.Acts = ClientActs{
		Added:   t.acceptedAttribution(client.Acts.Added),
		Granted: t.acceptedAttribution(client.Acts.Granted),
	}
	if updated.Acts == client.Acts { // both pointers are unchanged, so there was nothing to accept
		return refuse(WrongState,
			"nothing to accept: client %s did not get its access from a removed operator, or was already accepted; "+
				"no action is needed", client.Name)
	}
	t.putRow(&updated)
	t.audit("client accept", client.Name, "", client.auditAttrs())
	return nil
}

// acceptDeletion makes the caller responsible for the deletion of the selected versions. It affects
// only pending deletions for which a removed operator is responsible, and fails if there are none.
func (b *Accept) acceptDeletion(t *txn) *Error {
	key, err := t.authoriseAndGetKey(Manage, b.Key)
	if err != nil {
		return err
	}

	// updateVersions calls accept with a copy of each selected version, and stores the copy if accept
	// returns true.
	var deletedBy []string
	accept := func(v *Version) bool {
		attribution := v.Deleted // who scheduled the deletion
		if v.State != Pending || !t.ByFormerOperator(attribution) {
			return false
		}
		deletedBy = append(deletedBy, attribution.By.Name+":"+attribution.By.Fingerprint.String())
		v.Deleted = t.acceptedAttribution(attribution)
		return true
	}
	_, err = t.updateVersions(key, b.Version, accept)
	if err != nil && err.Code == WrongState { // accept returned false for every version
		return refuse(WrongState,
			"nothing to accept: %s has no pending deletion by a removed operator, or it was already accepted; "+
				"no action is needed", versionName(b.Key, b.Version))
	}
	if err != nil {
		return err
	}

	t.audit("key accept deletion", versionName(b.Key, b.Version), "",
		newAttrs("deleted_by", slices.Compact(deletedBy)...))
	return nil
}

// acceptedAttribution returns a copy of a in which the caller has accepted the change, if a removed
// operator is responsible for it. Otherwise it returns a itself.
func (t *txn) acceptedAttribution(a *Attribution) *Attribution {
	if !t.ByFormerOperator(a) {
		return a
	}
	return &Attribution{By: a.By, AcceptedBy: &t.callerAttribution().By}
}
