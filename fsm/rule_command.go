package fsm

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
