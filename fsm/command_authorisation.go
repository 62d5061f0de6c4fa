package fsm

import (
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
)

// May tells whether a caller may do something with keys of this name. If the key
// exists, its own policy must allow it too. Members (for the programs that embed
// them) and operators may do everything that the key's policy allows. A client's end counts
// by the log's time: see [View.Now].
func (v *View) May(who dkek.Fingerprint, verb Verbs, name string) error {
	if err := v.authorise(who, verb, name); err != nil {
		return err
	}
	return nil
}

// MayUse is May for a key that was already looked up.
func (v *View) MayUse(who dkek.Fingerprint, verb Verbs, key *Key) error {
	err := v.authoriseByRole(who, verb, key.Name)
	if err == nil {
		err = v.authoriseByKey(who, verb, key)
	}
	if err != nil {
		return err
	}
	return nil
}

func (v *View) authorise(who dkek.Fingerprint, verb Verbs, name string) *Error {
	if err := v.authoriseByRole(who, verb, name); err != nil {
		return err
	}
	key, ok := v.Key(name)
	if !ok {
		return nil
	}
	return v.authoriseByKey(who, verb, key)
}

// authoriseByKey checks the key's own usage and policy.
func (v *View) authoriseByKey(who dkek.Fingerprint, verb Verbs, key *Key) *Error {
	if use := verb & KeyVerbs; use&^key.Usage != 0 {
		return refuse(NotAllowed, "key %s is for %s, not for %s", key.Name, key.Usage, use)
	}
	if verb&KeyVerbs != 0 && !v.Admits(key.Policy, who) {
		if v.AuthOf(who) == AuthLogin {
			return refuse(NotAllowed, "key %s names its clients, so no login can use it", key.Name)
		}
		return refuse(NotAllowed, "key %s"+clientNotListedSuffix, key.Name)
	}
	return nil
}

// inClientList tells whether a key's list of clients contains the caller. A member also counts
// under its former keys: otherwise a rotation would cost it the keys that only it may use.
func (v *View) inClientList(clients []dkek.Fingerprint, who dkek.Fingerprint) bool {
	if slices.Contains(clients, who) {
		return true
	}
	m, ok := v.MemberByFingerprint(who)
	if !ok || m.Former == (dkek.Fingerprint{}) {
		return false
	}
	for c := range v.MemberChanges(0) {
		if c.Node == m.ID && slices.Contains(clients, c.Fingerprint) {
			return true
		}
	}
	return false
}

func (v *View) authoriseByRole(who dkek.Fingerprint, verb Verbs, name string) *Error {
	if _, ok := v.Operator(who); ok {
		return nil
	}
	client, known := v.Client(who)
	var err *Error
	if known {
		if err := client.checkNotExpired(v.Time()); err != nil {
			return err
		}
		if client.Role == RoleApprover && verb == List && v.Rule(name).Names(who) {
			return nil
		}
		if err = client.checkPermission(verb, name); err == nil {
			return nil
		}
	}
	if _, ok := v.MemberByFingerprint(who); ok { // last: it looks at all members
		return nil
	}
	if !known { // formatting a refusal costs more than all look-ups above, and every use by a member gets here
		return refuse(NotAllowed, "fingerprint %v belongs to no member, operator or client", who)
	}
	return err
}

func (c *Client) checkPermission(verb Verbs, name string) *Error {
	switch {
	case c.Role == RoleAuditor && verb == List:
		return nil
	case c.Verbs&verb != verb || verb == 0:
		return refuse(NotAllowed, "client %s may not %s", c.Name, verb)
	case verb == Random || slices.ContainsFunc(c.Prefixes, func(p string) bool { return strings.HasPrefix(name, p) }):
		return nil
	}
	return refuse(NotAllowed, "client %s may not act on key %.128s", c.Name, name)
}

// proposer returns the proposing node's row. Call requireMember first.
func (t *txn) proposer() *Member {
	m, _ := t.Member(t.command.Actor.Node)
	return m
}

// requireProposer checks that the proposing node is a member, since it vouches for who asked.
func (t *txn) requireProposer() (*Member, *Error) {
	if m, ok := t.Member(t.command.Actor.Node); ok {
		return m, nil
	}
	return nil, refuse(NotAllowed, "node %v is not a member", t.command.Actor.Node)
}

// caller returns the fingerprint of the caller, for which the proposing node vouches.
// What a node asked for under its former key still counts as its own request.
func (t *txn) caller() dkek.Fingerprint {
	actor := t.command.Actor
	if m, ok := t.Member(actor.Node); ok && actor.Who == m.Former && m.Former != (dkek.Fingerprint{}) {
		return m.Fingerprint
	}
	return actor.Who
}

// requireMember requires that a member asks for itself.
func (t *txn) requireMember() *Error {
	m, err := t.requireProposer()
	if err != nil {
		return err
	}
	if m.Fingerprint != t.caller() {
		return refuse(NotAllowed, "only a node itself may do this")
	}
	return nil
}

// requireNode requires that this member asks for itself.
func (t *txn) requireNode(id dkek.NodeID) *Error {
	if err := t.requireMember(); err != nil {
		return err
	}
	if t.command.Actor.Node != id {
		return refuse(NotAllowed, "only node %v itself may do this", id)
	}
	return nil
}

func (t *txn) requireOperator() *Error {
	if _, err := t.requireProposer(); err != nil {
		return err
	}
	if _, ok := t.Operator(t.command.Actor.Who); !ok {
		return refuse(NotAllowed, "only an operator may do this")
	}
	return nil
}

func (t *txn) requireMemberOrOperator() *Error {
	if t.requireMember() == nil {
		return nil
	}
	return t.requireOperator()
}

// authoriseCaller requires that the caller may do this with keys of this name.
func (t *txn) authoriseCaller(verb Verbs, name string) *Error {
	if _, err := t.requireProposer(); err != nil {
		return err
	}
	return t.authorise(t.caller(), verb, name)
}
