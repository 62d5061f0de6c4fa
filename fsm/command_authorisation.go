package fsm

import (
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/phrase"
)

// This file decides whether a caller may perform an action. A caller is an operator, a [Client] or
// a member of the cluster, and is identified by its fingerprint. An action on a key must pass two
// checks: the caller's role must allow the verb for the key's name, and the key itself must allow
// the verb and the caller.
//
// The methods of txn apply these checks to the command that is being applied. The state machine
// does not authenticate the caller of a command. It relies on the member that proposed the command,
// which records both itself and the caller in the command's [Actor]. The following methods all
// check that the proposer is a member, and differ in who the caller may be:
//
//   - requireProposer: anybody
//   - requireMember: the proposer itself
//   - requireNode: the proposer itself, which must be one particular member
//   - requireOperator: an operator
//   - requireMemberOrOperator: the proposer itself, or an operator

// May returns an [Error] unless the caller may perform verb on the named key. If no such key
// exists, it checks only the caller's permissions for the name. Operators and members may do everything
// that the key's usage and [KeyPolicy] allow. A member is the caller when, for example, a host program
// uses a key through its embedded node.
//
// May does not check a client's expiry, because a view does not know the current time; see [Client.CheckEnd].
func (v *View) May(caller dkek.Fingerprint, verb Verbs, name string) error {
	if err := v.authorise(caller, verb, name); err != nil {
		return err
	}
	return nil // a nil *Error would become a non-nil error
}

// MayUse is like [View.May], but takes a key that has already been looked up.
func (v *View) MayUse(caller dkek.Fingerprint, verb Verbs, key *Key) error {
	if err := v.authoriseByRole(caller, verb, key.Name); err != nil {
		return err
	}
	if err := v.authoriseByKey(caller, verb, key); err != nil {
		return err
	}
	return nil // a nil *Error would become a non-nil error
}

// authorise implements [View.May].
func (v *View) authorise(caller dkek.Fingerprint, verb Verbs, name string) *Error {
	if err := v.authoriseByRole(caller, verb, name); err != nil {
		return err
	}
	key, ok := v.Key(name)
	if !ok {
		return nil
	}
	return v.authoriseByKey(caller, verb, key)
}

// authoriseByKey checks that the key's usage includes verb, which may be a set of several verbs, and
// that its [KeyPolicy] admits the caller. Both restrictions apply only to the cryptographic operations
// in [KeyVerbs].
func (v *View) authoriseByKey(caller dkek.Fingerprint, verb Verbs, key *Key) *Error {
	if operations := verb & KeyVerbs; !operations.isSubsetOf(key.Usage) {
		return refuse(NotAllowed, phrase.KeyPrefix+"%s"+phrase.KeyUsageInfix+"%s, not for %s",
			key.Name, key.Usage, operations)
	}
	if verb&KeyVerbs != 0 && !v.Admits(key.Policy, caller) {
		// The key's policy restricts it to a list of clients. Such a key admits no login, even a listed
		// one. Any member can create a session for a login, and could thus bypass the list.
		if v.AuthOf(caller) == AuthLogin {
			return refuse(NotAllowed, phrase.KeyPrefix+"%s"+phrase.LoginNotAdmittedSuffix, key.Name)
		}
		return refuse(NotAllowed, phrase.KeyPrefix+"%s"+phrase.ClientNotListedSuffix, key.Name)
	}
	return nil
}

// inClientList reports whether the client list of a key's policy contains the caller. A member also
// matches under the previous node keys that the membership history records. Otherwise a member that
// rotated its node key would lose access to the keys that are restricted to it.
func (v *View) inClientList(clients []dkek.Fingerprint, caller dkek.Fingerprint) bool {
	if slices.Contains(clients, caller) {
		return true
	}
	member, ok := v.MemberByFingerprint(caller)
	if !ok || member.Former == (dkek.Fingerprint{}) {
		return false // not a member, or a member that has no previous node key
	}
	for change := range v.MemberChanges(0 /* from the oldest */) {
		if change.Node == member.ID && slices.Contains(clients, change.Fingerprint) {
			return true
		}
	}
	return false
}

// authoriseByRole checks that the caller is an operator, a member, or a client that may
// perform verb on keys with the given name.
func (v *View) authoriseByRole(caller dkek.Fingerprint, verb Verbs, name string) *Error {
	if _, ok := v.Operator(caller); ok {
		return nil
	}

	client, isClient := v.Client(caller)
	var permissionErr *Error
	if isClient {
		// An approver has no verbs, but may list the keys whose approval rule names it.
		if client.Role == RoleApprover && verb == List && v.Rule(name).Names(caller) {
			return nil
		}
		permissionErr = client.checkPermission(verb, name)
		if permissionErr == nil {
			return nil
		}
	}

	// Members are checked last, because this lookup scans all of them.
	if _, ok := v.MemberByFingerprint(caller); ok {
		return nil
	}
	// The error for an unknown caller is built only now, although isClient was known earlier. Formatting
	// it is expensive, and would otherwise slow down every key operation by a member.
	if !isClient {
		return refuse(NotAllowed, "fingerprint %v does not belong to any member, operator or client: "+
			"check that you are using the right key for this cluster", caller)
	}
	return permissionErr
}

// checkPermission checks that the client has verb, and that one of its prefixes matches the key
// name. An auditor may list every key, and [Random] needs no prefix because it involves no key.
func (c *Client) checkPermission(verb Verbs, name string) *Error {
	switch {
	case c.Role == RoleAuditor && verb == List:
		return nil
	case !verb.isSubsetOf(c.Verbs) || verb == 0:
		return refuse(NotAllowed, "client %s may not %s: it does not have that permission", c.Name, verb)
	case verb == Random || startsWithAnyPrefix(name, c.Prefixes):
		return nil
	}
	return refuse(NotAllowed, "client %s may not access key %.128s: it is outside the client's prefixes", c.Name, name)
}

// startsWithAnyPrefix reports whether name begins with at least one of the prefixes.
func startsWithAnyPrefix(name string, prefixes []string) bool {
	return slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(name, prefix) })
}

// proposer returns the member that proposed the command. It returns nil if the proposing node is
// not a member, so a check such as requireMember must come first.
func (t *txn) proposer() *Member {
	member, _ := t.Member(t.command.Actor.Node)
	return member
}

// requireProposer returns the member that proposed the command. It refuses a command from any other
// node, because only a member is trusted to identify the caller.
func (t *txn) requireProposer() (*Member, *Error) {
	if member, ok := t.Member(t.command.Actor.Node); ok {
		return member, nil
	}
	return nil, refuse(NotAllowed, "node %v is not a member", t.command.Actor.Node)
}

// caller returns the fingerprint of the command's caller, as reported by the proposing node.
//
// A member can rotate its node key while one of its own commands is in flight. If the caller is the
// proposer's previous node key ([Member.Former]), caller therefore returns the current one.
func (t *txn) caller() dkek.Fingerprint {
	actor := t.command.Actor
	if member, ok := t.Member(actor.Node); ok && actor.Who == member.Former && member.Former != (dkek.Fingerprint{}) {
		return member.Fingerprint
	}
	return actor.Who
}

// requireMember checks that a member proposed the command on its own behalf.
func (t *txn) requireMember() *Error {
	proposer, err := t.requireProposer()
	if err != nil {
		return err
	}
	if proposer.Fingerprint != t.caller() {
		return refuse(NotAllowed, "malformed request: only a node acting on its own behalf may make this request")
	}
	return nil
}

// requireNode checks that the member with the given ID proposed the command on its own behalf.
func (t *txn) requireNode(id dkek.NodeID) *Error {
	if err := t.requireMember(); err != nil {
		return err
	}
	if t.command.Actor.Node != id {
		return refuse(NotAllowed, "only node %v itself may make this request", id)
	}
	return nil
}

// requireOperator checks that a member proposed the command on behalf of an operator.
func (t *txn) requireOperator() *Error {
	if _, err := t.requireProposer(); err != nil {
		return err
	}
	// There is no need for t.caller, which differs from Actor.Who only if that is a node key.
	if _, ok := t.Operator(t.command.Actor.Who); !ok {
		return refuse(NotAllowed, "only an operator may do this")
	}
	return nil
}

// requireMemberOrOperator checks that a member proposed the command, either on its own behalf or on
// behalf of an operator.
func (t *txn) requireMemberOrOperator() *Error {
	if t.requireMember() == nil {
		return nil
	}
	return t.requireOperator()
}

// authoriseCaller checks that a member proposed the command, and that the command's caller may
// perform verb on the named key.
func (t *txn) authoriseCaller(verb Verbs, name string) *Error {
	if _, err := t.requireProposer(); err != nil {
		return err
	}
	return t.authorise(t.caller(), verb, name)
}

// A key's approval rule ([KeyRule]) applies to the commands that enable or delete the key, and the
// state machine enforces it for them. The functions in this file let a node find out beforehand
// whether a command needs an approval, so that it can request the approval first.

// RuleKeyName returns the name of the key that a command enables or deletes, whether or not that key
// has an approval rule. For any other command, and for a nil body, it returns "".
func RuleKeyName(body Body) string {
	if body == nil || kindSpecs[body.Kind()].ruleClass == noKeyRule {
		return ""
	}
	return body.(ruleGuardedBody).ruleKeyName()
}

// ruleGuardedBody is the body of a command that can be subject to a key's approval rule. The table
// [kindSpecs] describes each kind of command. If its ruleClass for a kind is keyRuleApplies, the body
// must implement this interface. ruleKeyName returns the result of [RuleKeyName] for that body.
type ruleGuardedBody interface{ ruleKeyName() string }

func (b *KeyDelete) ruleKeyName() string { return b.Name }

// KeyMarkedState and KeyReasoned wrap another command, which determines the result.

func (b *KeyMarkedState) ruleKeyName() string { return b.Change.ruleKeyName() }
func (b *KeyReasoned) ruleKeyName() string    { return RuleKeyName(b.Inner()) }

func (b *KeyState) ruleKeyName() string {
	if b.Disable {
		return "" // disabling a key needs no approval
	}
	return b.Name
}

// MissingRuleApproval returns the action that the key's approvers must approve before the command can
// succeed in v. It finds this out by applying the command without committing the result, so the
// command's Time must be set.
//
// It returns nil if the key's rule does not block the command, if the command fails an earlier check,
// or if v already has a result for its request ID. [MissingPermit] is the equivalent for dual control.
func MissingRuleApproval(v *View, command Command) *KeyUse {
	if name := RuleKeyName(command.Body); name == "" || !v.Rule(name).RequiresApproval() {
		return nil
	}
	// A command that is refused for a missing approval records the action in its transaction.
	return dryRun(v, command).unapprovedKeyUse
}
