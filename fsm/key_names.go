package fsm

import "strings"

// This file validates the names of keys and clients. Key names are case-sensitive, but a new name
// must not differ only in case from one that is in use. An approval rule is bound to an exact name,
// and can exist before its key does. A key that was created with different capitalisation would
// otherwise escape the rule that was meant for it.

// extendedNamesSince is the first command version that allows upper-case letters in key names, and
// "_" and "." in client names. In earlier command versions, the checks refuse those characters with
// the same messages as older builds do.
const extendedNamesSince = 12

// ValidateKeyName checks that name matches [a-z0-9][A-Za-z0-9._/-]{0,127}. A cluster accepts
// upper-case letters only from command version [extendedNamesSince].
func ValidateKeyName(name string) *Error { return validateKeyName(CommandVersion, name) }

// validateKeyName checks a key name by the rules of the given command version.
func validateKeyName(commandVersion uint64, name string) *Error {
	// isValidName accepts a-z and 0-9 anywhere, and extraChars after the first character.
	extraChars := "._/-"
	description := "(a-z 0-9 . _ / -) and start with a letter or digit"
	if commandVersion >= extendedNamesSince {
		extraChars = "._/-ABCDEFGHIJKLMNOPQRSTUVWXYZ"
		description = "(a-z A-Z 0-9 . _ / -) and start with a-z or a digit"
	}
	if !isValidName(name, MaxKeyNameLen, extraChars) {
		return refuse(BadRequest, "invalid key name %.40q: must have at most %d characters %s",
			name, MaxKeyNameLen, description)
	}
	return nil
}

// ValidateClientName checks that name matches [a-z0-9][a-z0-9._-]{0,62}. A cluster accepts "_" and
// "." only from command version [extendedNamesSince].
//
// A client with [RoleApprover] must satisfy the stricter [ValidateName]. An approval rule names both
// operators and such clients as its approvers, so their names have the same syntax.
func ValidateClientName(role Role, name string) *Error {
	return validateClientName(CommandVersion, role, name)
}

// validateClientName checks a client name by the rules of the given command version.
func validateClientName(commandVersion uint64, role Role, name string) *Error {
	if commandVersion < extendedNamesSince || role == RoleApprover {
		return ValidateName(name)
	}
	if !isValidName(name, MaxShortNameLen, "._-") {
		return refuse(BadRequest,
			"invalid name %.40q: must have at most %d characters (a-z 0-9 . _ -) and start with a letter or digit",
			name, MaxShortNameLen)
	}
	return nil
}

// CheckSpelling checks for case conflicts. It returns an error if name differs only in case from the
// name of a key, even a destroyed one, or from a name whose rule requires approvals. An exact match is
// not an error.
func (v *View) CheckSpelling(name string) *Error {
	if v.clusterVersion() < extendedNamesSince {
		return nil // all names are in lower case
	}

	// Collect the names that equal name when case is ignored. An index of the state finds those that
	// contain an upper-case letter. The all-lower-case variant is not indexed, so it is added here
	// whether or not it is in use.
	variants := []string{strings.ToLower(name)}
	for key := range scanIndex[*Key](v, TableKeys, caseVariantIndexPrefix(TableKeys, name), "" /* start */) {
		variants = append(variants, key.Name)
	}
	for rule := range scanIndex[*RuleRecord](v, TableRules, caseVariantIndexPrefix(TableRules, name), "" /* start */) {
		variants = append(variants, rule.Name)
	}

	for _, variant := range variants {
		if variant == name {
			continue
		}
		if _, ok := v.Key(variant); ok {
			return refuse(BadRequest, "%s differs only in case from key %s: choose another name", name, variant)
		}
		if v.Rule(variant).RequiresApproval() {
			return refuse(BadRequest, "%s differs only in case from %s, which has an approval rule: use that name",
				name, variant)
		}
	}
	return nil
}

// checkCaseConflict applies [View.CheckSpelling] to the key name for which c sets a rule.
//
// A change that removes a rule is exempt. A restore from a backup can leave a rule next to a key
// whose name differs only in case, and it must be possible to resolve that conflict.
func (c *RuleChange) checkCaseConflict(v *View) *Error {
	if c.Rule.Approvals == 0 { // the change removes the rule
		return nil
	}
	return v.CheckSpelling(c.Name)
}

// caseVariantIndexPrefix returns the prefix of the index entries for those rows of table whose
// names contain upper-case letters and equal name when case is ignored. The table's number is
// encoded as one byte. The final zero byte keeps longer names from matching the prefix.
func caseVariantIndexPrefix(table Table, name string) string {
	return indexMixedCaseNames + string(rune(table)) + strings.ToLower(name) + "\x00"
}

func hasUpperCase(name string) bool { return name != strings.ToLower(name) }

// hasPrefixFold reports whether name begins with prefix, ignoring case.
func hasPrefixFold(name, prefix string) bool {
	return len(name) >= len(prefix) && strings.EqualFold(name[:len(prefix)], prefix)
}
