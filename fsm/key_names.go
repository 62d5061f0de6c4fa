package fsm

import "strings"

// WideNamesSince is the first command version in which the names of keys may have capitals, and those of clients
// "_" and ".". Below it the checks keep their texts, because a refusal is part of the state.
const WideNamesSince = 12

// CheckKeyName checks the name of a key: [a-z0-9][A-Za-z0-9._/-]{0,127}. Capitals need [WideNamesSince].
func CheckKeyName(name string) *Error { return checkKeyName(CommandVersion, name) }

func checkKeyName(version uint64, name string) *Error {
	also, rule := "._/-", "a-z 0-9 . _ / -, beginning with a letter or digit"
	if version >= WideNamesSince {
		also, rule = "._/-ABCDEFGHIJKLMNOPQRSTUVWXYZ", "a-z A-Z 0-9 . _ / -, beginning with a-z or a digit"
	}
	if !matches(name, MaxName, also) {
		return refuse(BadRequest, "key name %.40q: want %d characters at most of %s", name, MaxName, rule)
	}
	return nil
}

// CheckClientName checks the name of a client: [a-z0-9][a-z0-9._-]{0,62}. "_" and "." need [WideNamesSince]. An
// approver is named as by [CheckName], since rules list it beside operators.
func CheckClientName(role Role, name string) *Error {
	return checkClientName(CommandVersion, role, name)
}

func checkClientName(version uint64, role Role, name string) *Error {
	if version < WideNamesSince || role == RoleApprover {
		return CheckName(name)
	}
	if !matches(name, MaxMemberName, "._-") {
		return refuse(BadRequest, "name %.40q: want %d characters at most of a-z 0-9 . _ -, "+
			"beginning with a letter or digit", name, MaxMemberName)
	}
	return nil
}

// CheckSpelling refuses a name that differs only in case from that of a key, even a destroyed one, or from that of a
// rule which demands approvals.
func (v *View) CheckSpelling(name string) *Error {
	if v.version() < WideNamesSince {
		return nil
	}
	others := []string{strings.ToLower(name)}
	for key := range inList[*Key](v, TableKeys, spellingList(TableKeys, name), "") {
		others = append(others, key.Name)
	}
	for rule := range inList[*RuleRecord](v, TableRules, spellingList(TableRules, name), "") {
		others = append(others, rule.Name)
	}
	for _, other := range others {
		if other == name {
			continue
		}
		if _, ok := v.Key(other); ok {
			return refuse(BadRequest, "%s differs only in case from key %s: choose another name", name, other)
		}
		if v.Rule(other).Demands() {
			return refuse(BadRequest, "%s differs only in case from %s, which has a rule: use that name", name, other)
		}
	}
	return nil
}

// checkSpelling lets a rule be removed in any case: a restore can put one back beside a key of another spelling.
func (c *RuleChange) checkSpelling(v *View) *Error {
	if c.Rule.Approvals == 0 {
		return nil
	}
	return v.CheckSpelling(c.Name)
}

func spellingList(table Table, name string) string {
	return listSpelled + string(rune(table)) + strings.ToLower(name) + "\x00"
}

func hasCapitals(name string) bool { return name != strings.ToLower(name) }

func hasPrefixInAnyCase(name, prefix string) bool {
	return len(name) >= len(prefix) && strings.EqualFold(name[:len(prefix)], prefix)
}
