package describe

import (
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// WarningLabel is the label of a row that contains a warning.
const WarningLabel = "WARNING"

// ClaimPatterns returns the rows of [Login], each a label and a value, that describe the claim patterns of l. A login
// accepts a JWT only if each of these claims matches one of its patterns, in which * stands for any text.
//
// One issuer can serve many owners, such as GitHub organisations. ClaimPatterns adds a warning for each pattern that
// may match more than one owner: "repo:acme*" also matches the repositories of acme-other.
func ClaimPatterns(l *api.LoginBinding) (rows [][2]string) {
	for _, name := range (*fsm.LoginBinding)(l).PatternNames() {
		var terms []string
		var warnings [][2]string
		note := ""
		for _, pattern := range l.ClaimPatterns[name] {
			terms = append(terms, patternText(pattern))
			if strings.Contains(strings.TrimSuffix(pattern, "*"), "*") {
				note = ", where * is any text, including / and :"
			}
			if hasWildcardOwner(pattern) {
				warnings = append(warnings, [2]string{WarningLabel, fmt.Sprintf(
					"%q also matches %q: check who can obtain a JWT with such a value from the issuer",
					pattern, strings.ReplaceAll(pattern, "*", "OTHER"))})
			}
		}
		text := fmt.Sprintf("%q, or one item if it is a list, %s%s", name, strings.Join(terms, " or "), note)
		rows = append(append(rows, [2]string{"claim", text}), warnings...)
	}
	return rows
}

func patternText(pattern string) string {
	switch head, rest, star := strings.Cut(pattern, "*"); {
	case !star:
		return fmt.Sprintf("is %q", pattern)
	case pattern == "*":
		return "has any value"
	case rest == "":
		return fmt.Sprintf("begins with %q", head)
	}
	return fmt.Sprintf("matches %q", pattern)
}

// hasWildcardOwner reports whether a * occurs in the first component of pattern after any well-known prefix, as in
// "repo:acme*". That component usually names an owner or a namespace. In an email address, the owner is the domain.
func hasWildcardOwner(pattern string) bool {
	literalPrefix, _, hasStar := strings.Cut(pattern, "*")
	for _, common := range []string{"repo:", "project_path:", "system:", "serviceaccount:", "spiffe://", "https://"} {
		literalPrefix = strings.TrimPrefix(literalPrefix, common)
	}
	starInFirstComponent := hasStar && !strings.ContainsAny(literalPrefix, "/:")
	_, domain, isEmail := strings.Cut(pattern, "@")
	hasFixedDomain := isEmail && !strings.ContainsAny(domain, "*/") // as in "*@example.com"
	return starInFirstComponent && !hasFixedDomain
}
