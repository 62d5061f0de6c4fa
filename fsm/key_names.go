package fsm

import "strings"

// ExtendedNamesSince is the first command version in which the names of keys may have capitals, and those of clients
// "_" and ".". Below it the checks keep their texts, because a refusal is part of the state.
const ExtendedNamesSince = 12

// ValidateKeyName checks the name of a key: [a-z0-9][A-Za-z0-9._/-]{0,127}. Capitals need [ExtendedNamesSince].
func ValidateKeyName(name string) *Error { return validateKeyName(CommandVersion, name) }

func validateKeyName(version uint64, name string) *Error {
	also, rule := "._/-", "a-z 0-9 . _ / -, beginning with a letter or digit"
	if version >= ExtendedNamesSince {
		also, rule = "._/-ABCDEFGHIJKLMNOPQRSTUVWXYZ", "a-z A-Z 0-9 . _ / -, beginning with a-z or a digit"
	}
	if !isValidName(name, MaxKeyNameLen, also) {
		return refuse(BadRequest, "key name %.40q: want %d characters at most of %s", name, MaxKeyNameLen, rule)
	}
	return nil
}

// ValidateClientName checks the name of a client: [a-z0-9][a-z0-9._-]{0,62}. "_" and "." need [ExtendedNamesSince]. An
// approver is named as by [ValidateName], since rules list it beside operators.
func ValidateClientName(role Role, name string) *Error {
	return validateClientName(CommandVersion, role, name)
}

func validateClientName(version uint64, role Role, name string) *Error {
	if version < ExtendedNamesSince || role == RoleApprover {
		return ValidateName(name)
	}
	if !isValidName(name, MaxShortNameLen, "._-") {
		return refuse(BadRequest, "name %.40q: want %d characters at most of a-z 0-9 . _ -, "+
			"beginning with a letter or digit", name, MaxShortNameLen)
	}
	return nil
}

// CheckSpelling refuses a name that differs only in case from that of a key, even a destroyed one, or from that of a
// rule which demands approvals.
func (v *View) CheckSpelling(name string) *Error {
	if v.clusterVersion() < ExtendedNamesSince {
		return nil
	}
	others := []string{strings.ToLower(name)}
	for key := range scanIndex[*Key](v, TableKeys, caseVariantIndexPrefix(TableKeys, name), "") {
		others = append(others, key.Name)
	}
	for rule := range scanIndex[*RuleRecord](v, TableRules, caseVariantIndexPrefix(TableRules, name), "") {
		others = append(others, rule.Name)
	}
	for _, other := range others {
		if other == name {
			continue
		}
		if _, ok := v.Key(other); ok {
			return refuse(BadRequest, "%s differs only in case from key %s: choose another name", name, other)
		}
		if v.Rule(other).RequiresApproval() {
			return refuse(BadRequest, "%s differs only in case from %s, which has a rule: use that name", name, other)
		}
	}
	return nil
}

// checkCaseConflict lets a rule be removed in any case: a restore can put one back beside a key of another spelling.
func (c *RuleChange) checkCaseConflict(v *View) *Error {
	if c.Rule.Approvals == 0 {
		return nil
	}
	return v.CheckSpelling(c.Name)
}

func caseVariantIndexPrefix(table Table, name string) string {
	return indexMixedCaseNames + string(rune(table)) + strings.ToLower(name) + "\x00"
}

func hasUpperCase(name string) bool { return name != strings.ToLower(name) }

func hasPrefixFold(name, prefix string) bool {
	return len(name) >= len(prefix) && strings.EqualFold(name[:len(prefix)], prefix)
}
