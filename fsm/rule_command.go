package fsm

// RuledKey returns the name of the key whose rule, if it has one, demands approvals for a command. It is empty if no
// rule applies.
func RuledKey(body Body) string {
	if body == nil || kinds[body.Kind()].rule == noRule {
		return ""
	}
	return body.(ruledBody).ruledKey()
}

// ruledBody is the body of a kind to which a key's rule can apply.
type ruledBody interface{ ruledKey() string }

func (b *KeyDelete) ruledKey() string      { return b.Name }
func (b *KeyMarkedState) ruledKey() string { return b.Change.ruledKey() }
func (b *KeyReasoned) ruledKey() string    { return RuledKey(b.Change()) }

func (b *KeyState) ruledKey() string {
	if b.Disable {
		return ""
	}
	return b.Name
}

// LacksUse is [Lacks] for the rule of a key: it returns what the key's approvers must approve first, or nil.
func LacksUse(v *View, c Command) *KeyUse {
	if name := RuledKey(c.Body); name == "" || !v.Rule(name).Demands() {
		return nil
	}
	return dryRun(v, c).lacksUse
}
