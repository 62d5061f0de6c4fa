package fsm

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/phrase"
)

// A KeyPolicy specifies how many devices must hold a key, and which clients may use it. This file
// implements the ceremony that changes the policy of an existing key. A plain command would not be
// safe: a member can propose one in any operator's name, and could thus add itself to the key's
// clients. A ceremony requires the operators' signatures.

// keyPolicyChangeSince is the first command version in which the policy of a key can be changed.
const keyPolicyChangeSince = 11

// KeyPolicyChange is the part of a ceremony request that describes a [CeremonyKeyPolicy]. The
// change takes effect with the ceremony's last approval.
type KeyPolicyChange struct {
	Key  KeyID  `cbor:"1,keyasint"`
	Name string `cbor:"2,keyasint"` // name of the key

	// Before must equal the key's current policy. It is part of the signed request so that
	// approvers can see what changes without trusting a node.
	Before KeyPolicy `cbor:"3,keyasint"`

	// After is the new policy.
	After KeyPolicy `cbor:"4,keyasint"`
}

// Equal reports whether p and other have the same options and the same clients.
func (p KeyPolicy) Equal(other KeyPolicy) bool {
	return p.KeyOptions == other.KeyOptions && slices.Equal(p.Clients, other.Clients)
}

// KeyPolicyEdit describes a modification of a [KeyPolicy]. Fields with zero values change nothing.
//
// There are three mutually exclusive ways to edit the client list: replace it (Clients), amend it
// (AddClients and RemoveClients), or remove it (AnyClient).
type KeyPolicyEdit struct {
	KeyOptionsEdit

	// Clients, if not empty, replaces the client list.
	Clients []dkek.Fingerprint

	// AddClients and RemoveClients amend an existing client list. At least one client must remain.
	AddClients, RemoveClients []dkek.Fingerprint

	// AnyClient removes the client list, so that any caller with permission may use the key.
	AnyClient bool
}

// Apply returns the policy that results from applying e to policy.
//
// An empty client list admits any caller, so an amendment could have a drastic effect by accident.
// Adding a client to an empty list would lock all other callers out, and removing the last client would
// let them all in. Apply refuses both. Use Clients to restrict a key, and AnyClient to lift the
// restriction.
func (e KeyPolicyEdit) Apply(policy KeyPolicy) (KeyPolicy, error) {
	replaces := len(e.Clients) > 0
	amends := len(e.AddClients)+len(e.RemoveClients) > 0
	switch {
	case replaces && amends, replaces && e.AnyClient, amends && e.AnyClient:
		return policy, refuse(BadRequest,
			"specify only one of these: a new list of clients, clients to add or remove, or any client")
	case amends && len(policy.Clients) == 0:
		return policy, refuse(BadRequest,
			"the key is not restricted to specific clients: to restrict it, specify every allowed client with --client")
	case replaces, e.AnyClient:
		policy.Clients = e.Clients // empty if AnyClient is set
	}

	for _, client := range e.RemoveClients {
		if !slices.Contains(policy.Clients, client) {
			return policy, refuse(NotFound, "client %v is not in the key's list of clients", client)
		}
	}
	policy.Clients = slices.Concat(policy.Clients, e.AddClients) // a copy, which can be modified
	policy.Clients = slices.DeleteFunc(policy.Clients, func(client dkek.Fingerprint) bool {
		return slices.Contains(e.RemoveClients, client)
	})
	if amends && len(policy.Clients) == 0 {
		return policy, refuse(BadRequest, "cannot remove the key's last client: "+
			"add another one, or pass --any-client to allow every client that has permission")
	}
	slices.SortFunc(policy.Clients, func(a, b dkek.Fingerprint) int { return bytes.Compare(a[:], b[:]) })
	policy.Clients = slices.Compact(policy.Clients)

	policy.KeyOptions = policy.Edited(e.KeyOptionsEdit)
	if err := policy.validate(); err != nil {
		return policy, err
	}
	return policy, nil
}

// minVersion returns the lowest command version that supports the options of both policies.
func (c *KeyPolicyChange) minVersion() uint64 {
	return max(c.Before.MinVersion(), c.After.MinVersion())
}

// validate checks that the key name and both policies are well formed.
func (c *KeyPolicyChange) validate(commandVersion uint64) *Error {
	if err := validateKeyName(commandVersion, c.Name); err != nil {
		return err
	}
	if err := c.Before.validate(); err != nil {
		return err
	}
	return c.After.validate()
}

// checkKeyPolicyRequest checks a request to open a key policy ceremony against the current state.
func (t *txn) checkKeyPolicyRequest(request *CeremonyRequest, _ *Ceremony) *Error {
	_, err := t.keyForPolicyChange(request.KeyPolicy)
	return err
}

// keyForPolicyChange returns the key to which change applies. It returns an error if the key's
// policy is not the one that the approvers are shown, or if the change would have no effect.
func (t *txn) keyForPolicyChange(change *KeyPolicyChange) (*Key, *Error) {
	key, ok := t.Key(change.Name)
	switch {
	case !ok || key.ID != change.Key:
		return nil, refuse(NotFound, "the key that the ceremony request specifies (%s) does not exist", change.Name)
	case !key.Policy.Equal(change.Before):
		return nil, refuse(Conflict,
			"the current clients or copies of key %s do not match the ceremony request: request the change again",
			change.Name)
	case change.After.Equal(change.Before):
		return nil, refuse(Exists, phrase.KeyPrefix+"%s"+phrase.KeyUnchangedSuffix, change.Name)
	}
	return key, nil
}

// enactKeyPolicyChange stores the new policy of a fully approved ceremony, and closes the ceremony.
// It also voids (cancels) the open ceremonies that the key's new policy makes obsolete.
func (t *txn) enactKeyPolicyChange(approved *CeremonyRequest, ceremony *Ceremony) *Error {
	change := approved.KeyPolicy
	key, err := t.keyForPolicyChange(change)
	if err != nil {
		return err
	}

	t.closeCeremony(ceremony, OutcomeSuccess, "" /* detail */)
	updated := *key
	updated.Policy = change.After
	t.putRow(&updated)
	t.audit("key set", key.Name, "",
		t.ceremonyAttrs(ceremony.Open).with("approved_by", t.formatSigners(ceremony.Approvals)...))

	t.voidCeremoniesAfterKeyPolicyChange(&updated)
	return nil
}

// voidCeremoniesAfterKeyPolicyChange voids the open ceremonies that key's new policy makes obsolete.
func (t *txn) voidCeremoniesAfterKeyPolicyChange(key *Key) {
	for _, ceremony := range t.listOpenCeremonies() {
		request, err := parseCeremonyRequest(ceremony.Open) // Open is the encoded request
		if err != nil || request.KeyName() != key.Name {
			continue
		}
		if t.isVoidedByKeyPolicy(request, key) {
			t.closeCeremony(ceremony, OutcomeVoid, "the clients or copies of the key were changed")
		}
	}
}

// isVoidedByKeyPolicy reports whether an open ceremony about key must be voided because the key's
// policy has just changed. That applies to another policy change, which is based on the old policy,
// and to a key operation whose requester may no longer use the key.
func (t *txn) isVoidedByKeyPolicy(request *CeremonyRequest, key *Key) bool {
	if request.KeyPolicy != nil {
		return true
	}
	operation := request.Use
	if operation == nil {
		return false // the ceremony does not approve a key operation
	}
	requester := operation.By
	refusal := t.authoriseByKey(requester, operation.Action.Verb(), key) // checks usage and client list
	return refusal != nil
}

// keyPolicyAttrs returns the audit attributes that describe policy.
func (t *txn) keyPolicyAttrs(policy KeyPolicy) auditAttrs {
	// Unlike the record of a new key, that of a ceremony has the attribute "copies" even if the number is zero.
	attrs := append(newAttrs("copies", valueIf(policy.Copies == 0, "0")), policy.auditAttrs()...)
	for _, client := range policy.Clients {
		attrs = attrs.with("only_for", t.formatIdentity(client))
	}
	return attrs
}

// keyPolicyChangeAttrs returns the audit attributes of a key policy ceremony: those of the new
// policy, followed by those of the old one with the prefix "former_".
func (t *txn) keyPolicyChangeAttrs(request *CeremonyRequest) auditAttrs {
	after := t.keyPolicyAttrs(request.KeyPolicy.After)
	before := t.keyPolicyAttrs(request.KeyPolicy.Before)
	return append(after, before.withFormerPrefix()...)
}
