package describe

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// A continuous integration (CI) service such as GitHub Actions issues JWTs to the jobs of all its customers. A login
// that checks only a claim such as the branch name therefore admits anybody's job. This file detects logins whose
// claims do not identify an owner: the organisation, user or namespace to which the intended jobs belong.

// gitHubIssuer is the issuer of GitHub Actions at github.com. An enterprise can append its name.
const gitHubIssuer = "https://token.actions.githubusercontent.com"

var (
	// ciIssuer matches the issuers of GitHub, including its Enterprise Server, and those named after GitLab.
	ciIssuer = regexp.MustCompile(`^https://token\.actions\.|/_services/token$|^https://[^/]*gitlab`)

	// ciOwnerClaim matches the claims of GitHub and GitLab whose value begins with the owner of the job's repository,
	// or is an ID of either. It excludes job_workflow_ref, because other owners can call a reusable workflow.
	ciOwnerClaim = regexp.MustCompile(
		`^(repo|repository(_owner)?(_id)?|workflow_ref|enterprise(_id)?|(job_|source_)?(namespace|project)_(id|path))$`)

	// ciJobClaim matches common claims of GitHub and GitLab that a job in anybody's repository can get. It is for
	// issuers that ciIssuer does not recognise, such as a self-managed GitLab.
	ciJobClaim = regexp.MustCompile(`^(ref(_path|_type|_protected)?|(base|head|job_workflow)_ref|event_name|workflow|` +
		`environment(_protected|_action)?|deployment_tier|pipeline_source|runner_environment|\w+_visibility)$`)
)

// LoginWarnings returns the ways in which a login may admit other callers than its author intended. These are warnings
// and not errors, because only the issuer knows which claim values it assigns to whom. l may be nil.
func LoginWarnings(l *api.LoginBinding) (warnings []string) {
	if l == nil {
		return nil
	}

	// Treat each exact claim as a pattern without wildcards, so that the checks below cover both.
	patterns := map[string][]string{}
	maps.Copy(patterns, l.ClaimPatterns)
	for _, name := range (*fsm.LoginBinding)(l).ClaimNames() {
		if strings.Contains(l.Claims[name], "*") {
			warnings = append(warnings, fmt.Sprintf("claim %.40q must match exactly: "+
				"* is a wildcard only in --claim-pattern, or in claim-patterns in a file", name))
		}
		patterns[name] = []string{strings.ReplaceAll(l.Claims[name], "*", "_")} // this * is not a wildcard
	}

	if !restrictsOwner(l.Issuer, patterns) {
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

// restrictsOwner reports whether a login has a claim for which every alternative pattern identifies a specific owner.
func restrictsOwner(issuer string, patterns map[string][]string) bool {
	for name, alternatives := range patterns {
		name = strings.TrimPrefix(name, "/") // a claim may be named by a JSON pointer
		admitsOthers := func(pattern string) bool {
			if ciIssuer.MatchString(issuer) {
				return !restrictsRepositoryOwner(name, pattern)
			}
			// The claims of other issuers are unknown. Assume that a claim identifies an owner, unless it only
			// describes a CI job or has a wildcard in the owner's name, as in "repo:acme*".
			return ciJobClaim.MatchString(name) || hasWildcardOwner(pattern)
		}
		if !slices.ContainsFunc(alternatives, admitsOthers) {
			return true
		}
	}
	return false
}

// restrictsRepositoryOwner reports whether a pattern for a GitHub or GitLab claim matches the jobs of only one owner.
func restrictsRepositoryOwner(claim, pattern string) bool {
	// The owner's name must end before the first wildcard. A / or @ ends it, as in "acme/*".
	literalPrefix, _, hasStar := strings.Cut(pattern, "*")
	if claim != "sub" {
		return ciOwnerClaim.MatchString(claim) && (!hasStar || strings.ContainsAny(literalPrefix, "/@"))
	}
	// A subject has the form CLAIM:VALUE:CLAIM:VALUE, and a repository's owner can choose which claims it has.
	for fields := strings.Split(literalPrefix, ":"); len(fields) >= 2; fields = fields[2:] {
		// fields[0] is a claim and fields[1] its value. The owner's name is complete if there is no wildcard, if the
		// wildcard is in a later field ("repository_owner:acme:*"), or if a / or @ precedes it ("repo:acme/*").
		hasFullOwner := !hasStar || len(fields) > 2 || strings.ContainsAny(fields[1], "/@")
		if ciOwnerClaim.MatchString(fields[0]) && hasFullOwner {
			return true
		}
	}
	return false
}

// hasOnlySubjectsWithoutIDs reports whether all patterns have GitHub's form repo:OWNER/, without the owner's ID.
func hasOnlySubjectsWithoutIDs(patterns []string) bool {
	hasOtherForm := func(pattern string) bool {
		owner, _, hasSlash := strings.Cut(pattern, "/")
		return !hasSlash || !strings.HasPrefix(owner, "repo:") || strings.ContainsAny(owner, "@*")
	}
	return len(patterns) > 0 && !slices.ContainsFunc(patterns, hasOtherForm)
}
