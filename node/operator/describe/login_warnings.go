package describe

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// gitHubIssuer is the issuer of GitHub Actions at github.com. An enterprise can append its name.
const gitHubIssuer = "https://token.actions.githubusercontent.com"

// LoginWarnings returns the ways in which a login may admit other callers than its author intended. These are warnings
// and not errors, because only the issuer knows which claim values it assigns to whom. l may be nil.
func LoginWarnings(l *api.LoginBinding) (warnings []string) {
	if l == nil {
		return nil
	}

	binding := (*fsm.LoginBinding)(l)
	patterns := safety.ClaimsAsPatterns(binding)
	for _, name := range binding.ClaimNames() {
		if strings.Contains(l.Claims[name], "*") {
			warnings = append(warnings, fmt.Sprintf("claim %.40q must match exactly: "+
				"* is a wildcard only in --claim-pattern, or in claim-patterns in a file", name))
		}
	}

	if err := safety.CheckLoginOwner(binding); err != nil {
		warnings = append(warnings, "this login admits nobody: "+err.Error())
	} else if !safety.IsCIIssuer(l.Issuer) && mayAdmitOtherOwners(patterns) {
		warnings = append(warnings, "this login requires no claim that identifies an owner, "+
			"so other users of the same JWT issuer may be able to log in: "+
			"require a claim such as repository_owner_id (GitHub), namespace_id (GitLab), "+
			"or a sub with the owner's full name")
	}
	if strings.HasPrefix(l.Issuer, gitHubIssuer) && hasOnlySubjectsWithoutIDs(patterns["sub"]) {
		warnings = append(warnings, "this sub claim does not match GitHub repositories that were created, "+
			"renamed or transferred after 15 July 2026: their subjects begin with repo:OWNER@OWNER-ID/NAME@ID, "+
			"so use that form for such a repository, or require the claim repository_owner_id")
	}
	return warnings
}

// mayAdmitOtherOwners reports whether no claim of a login appears to identify an owner. It is for an issuer whose
// claims are unknown, and assumes that a claim identifies one, unless it only describes a CI job or has a wildcard in
// the owner's name, as in "repo:acme*".
func mayAdmitOtherOwners(patterns map[string][]string) bool {
	for name, alternatives := range patterns {
		name = strings.TrimPrefix(name, "/") // a claim may be named by a JSON pointer
		if !safety.IsCIJobClaim(name) && !slices.ContainsFunc(alternatives, hasWildcardOwner) {
			return false
		}
	}
	return true
}

// hasOnlySubjectsWithoutIDs reports whether all patterns have GitHub's form repo:OWNER/, without the owner's ID.
func hasOnlySubjectsWithoutIDs(patterns []string) bool {
	hasOtherForm := func(pattern string) bool {
		owner, _, hasSlash := strings.Cut(pattern, "/")
		return !hasSlash || !strings.HasPrefix(owner, "repo:") || strings.ContainsAny(owner, "@*")
	}
	return len(patterns) > 0 && !slices.ContainsFunc(patterns, hasOtherForm)
}
