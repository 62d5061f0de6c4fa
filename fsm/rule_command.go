package fsm

// RuleKeyName returns the name of the key whose rule, if it has one, demands approvals for a command. It is empty if no
// rule applies.
func RuleKeyName(body Body) string {
	if body == nil || kindSpecs[body.Kind()].ruleClass == noKeyRule {
		return ""
	}
	return body.(ruleGuardedBody).ruleKeyName()
}

// ruleGuardedBody is the body of a kind to which a key's rule can apply.
type ruleGuardedBody interface{ ruleKeyName() string }

func (b *KeyDelete) ruleKeyName() string      { return b.Name }
func (b *KeyMarkedState) ruleKeyName() string { return b.Change.ruleKeyName() }
func (b *KeyReasoned) ruleKeyName() string    { return RuleKeyName(b.Inner()) }

func (b *KeyState) ruleKeyName() string {
	if b.Disable {
		return ""
	}
	return b.Name
}

// MissingRuleApproval is [MissingPermit] for the rule of a key: it returns what the key's approvers must approve first, or nil.
func MissingRuleApproval(v *View, c Command) *KeyUse {
	if name := RuleKeyName(c.Body); name == "" || !v.Rule(name).RequiresApproval() {
		return nil
	}
	return dryRun(v, c).unapprovedKeyUse
}
