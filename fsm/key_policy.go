package fsm

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// KeyPolicyChangeSince is the first command version in which the policy of a key can be changed.
const KeyPolicyChangeSince = 11

// KeyPolicyChange is what a ceremony of kind [CeremonyKeyPolicy] puts in force with its last approval.
// No command changes a key's policy: a member could propose that in any operator's name.
type KeyPolicyChange struct {
	Key  KeyID  `cbor:"1,keyasint"`
	Name string `cbor:"2,keyasint"`
	// Before is the policy that the key has. So approvers see what changes without trusting a node.
	Before KeyPolicy `cbor:"3,keyasint"`
	After  KeyPolicy `cbor:"4,keyasint"`
}

// Equal reports whether two policies have the same copies and clients.
func (p KeyPolicy) Equal(other KeyPolicy) bool {
	return p.Copies == other.Copies && slices.Equal(p.Clients, other.Clients)
}

// KeyPolicyEdit says how the policy of a key is to change. What it leaves out stays as it is.
type KeyPolicyEdit struct {
	// Copies is how many devices must hold a new version; 0 means the cluster's policy.
	Copies *int
	// Clients replace the named clients.
	Clients []dkek.Fingerprint
	// AddClients and RemoveClients change the list of a key that names clients. At least one must remain.
	AddClients, RemoveClients []dkek.Fingerprint
	// AnyClient removes the list, so that everybody with the right may use the key.
	AnyClient bool
}

// Apply returns a policy after the edit. Only Clients restricts a key that names no clients, and only
// AnyClient lifts that restriction, so that neither happens by accident.
func (e KeyPolicyEdit) Apply(p KeyPolicy) (KeyPolicy, error) {
	replaces, amends := len(e.Clients) > 0, len(e.AddClients)+len(e.RemoveClients) > 0
	switch {
	case replaces && amends, e.AnyClient && (replaces || amends):
		return p, refuse(BadRequest, "either replace the clients of a key, or add and remove some, or allow any client")
	case amends && len(p.Clients) == 0:
		return p, refuse(BadRequest, "the key names no clients: to restrict it, name all who may use it (--client)")
	case replaces, e.AnyClient:
		p.Clients = e.Clients
	}
	for _, client := range e.RemoveClients {
		if !slices.Contains(p.Clients, client) {
			return p, refuse(NotFound, "the key does not name client %v", client)
		}
	}
	p.Clients = slices.DeleteFunc(slices.Concat(p.Clients, e.AddClients), func(f dkek.Fingerprint) bool { return slices.Contains(e.RemoveClients, f) })
	if amends && len(p.Clients) == 0 {
		return p, refuse(BadRequest, "the key would have no client left: add another one, or let everybody with the right use it (--any-client)")
	}
	slices.SortFunc(p.Clients, func(a, b dkek.Fingerprint) int { return bytes.Compare(a[:], b[:]) })
	p.Clients = slices.Compact(p.Clients)
	if e.Copies != nil {
		p.Copies = *e.Copies
	}
	if err := p.validate(); err != nil {
		return p, err
	}
	return p, nil
}

func (c *KeyPolicyChange) validate(version uint64) *Error {
	if err := validateKeyName(version, c.Name); err != nil {
		return err
	}
	if err := c.Before.validate(); err != nil {
		return err
	}
	return c.After.validate()
}

func (t *txn) checkKeyPolicyRequest(o *CeremonyRequest, _ *Ceremony) *Error {
	_, err := t.keyForPolicyChange(o.KeyPolicy)
	return err
}

// keyForPolicyChange returns the key of a change, if it still has the policy that the approvers were shown.
func (t *txn) keyForPolicyChange(c *KeyPolicyChange) (*Key, *Error) {
	key, ok := t.Key(c.Name)
	switch {
	case !ok || key.ID != c.Key:
		return nil, refuse(NotFound, "no key %s as the Open names it", c.Name)
	case !key.Policy.Equal(c.Before):
		return nil, refuse(Conflict, "key %s has other clients or copies than the Open names", c.Name)
	case c.After.Equal(c.Before):
		return nil, refuse(Exists, "key %s already has these clients and copies", c.Name)
	}
	return key, nil
}

// enactKeyPolicyChange puts an approved policy in force, and ends its ceremony. It voids other changes of
// that policy, and the requests of callers who may no longer use the key.
func (t *txn) enactKeyPolicyChange(approved *CeremonyRequest, c *Ceremony) *Error {
	change := approved.KeyPolicy
	key, err := t.keyForPolicyChange(change)
	if err != nil {
		return err
	}
	t.closeCeremony(c, OutcomeSuccess, "")
	next := *key
	next.Policy = change.After
	t.putRow(&next)
	t.audit("key set", key.Name, "", t.ceremonyAttrs(c.Open).with("approved_by", t.formatSigners(c.Approvals)...))
	for _, other := range t.listOpenCeremonies() {
		o, err := parseCeremonyRequest(other.Open)
		if err != nil || o.KeyName() != key.Name {
			continue
		}
		if o.KeyPolicy != nil || o.Use != nil && t.authoriseByKey(o.Use.By, o.Use.Action.Verb(), &next) != nil {
			t.closeCeremony(other, OutcomeVoid, "the clients or copies of the key were changed")
		}
	}
	return nil
}

func (t *txn) keyPolicyAttrs(p KeyPolicy) auditAttrs {
	f := newAttrs("copies", formatInt(p.Copies))
	for _, client := range p.Clients {
		f = f.with("only_for", t.formatIdentity(client))
	}
	return f
}

func (t *txn) keyPolicyChangeAttrs(o *CeremonyRequest) auditAttrs {
	return append(t.keyPolicyAttrs(o.KeyPolicy.After), t.keyPolicyAttrs(o.KeyPolicy.Before).withFormerPrefix()...)
}
