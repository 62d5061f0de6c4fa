package safety

import (
	"errors"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
)

// A continuous integration (CI) service such as GitHub Actions issues JWTs to the jobs of all its customers. A login
// that checks only a claim such as the branch name would therefore admit anybody's job. This file detects logins whose
// claims do not identify an owner: the organisation, user or namespace to which the intended jobs belong.

var (
	// ciIssuer matches the issuers of GitHub, including its Enterprise Server, and those named after GitLab.
	ciIssuer = regexp.MustCompile(`^https://token\.actions\.|/_services/token$|^https://[^/]*gitlab`)

	// ciOwnerClaim matches the claims of GitHub and GitLab whose value begins with the owner of the job's repository,
	// or is an ID of either. It excludes job_workflow_ref, because other owners can call a reusable workflow.
	ciOwnerClaim = regexp.MustCompile(
		`^(repo|repository(_owner)?(_id)?|workflow_ref|enterprise(_id)?|(job_|source_)?(namespace|project)_(id|path))$`)

	// ciJobClaim matches common claims of GitHub and GitLab that a job in anybody's repository can get.
	ciJobClaim = regexp.MustCompile(
		`^(ref(_path|_type|_protected)?|(base|head|job_workflow)_ref|event_name|workflow|` +
			`environment(_protected|_action)?|deployment_tier|pipeline_source|runner_environment|\w+_visibility)$`)
)

var errNoOwner = errors.New("a login for CI jobs requires a claim that identifies an owner, " +
	"such as repository_owner_id (GitHub), namespace_id (GitLab), or a sub with the owner's full name")

// IsCIIssuer reports whether issuer is a CI service whose claims [CheckLoginOwner] knows.
func IsCIIssuer(issuer string) bool { return ciIssuer.MatchString(issuer) }

// IsCIJobClaim reports whether the named claim describes a CI job, but not the job's owner.
func IsCIJobClaim(name string) bool { return ciJobClaim.MatchString(name) }

// CheckLoginOwner returns an error if l is for a CI service, and none of its claims identifies an owner. l may be nil.
// A service at its own address, such as a self-managed GitLab, is recognised if l has only the claims of CI jobs.
//
// Nodes refuse to add such a login, and admit nobody through one that is already stored. The state machine does
// not make this check, because it must still apply the log entries that added those logins.
func CheckLoginOwner(l *fsm.LoginBinding) error {
	if l == nil {
		return nil
	}
	isKnownIssuer := IsCIIssuer(l.Issuer)
	patterns := ClaimsAsPatterns(l)
	if len(patterns) == 0 && !isKnownIssuer {
		return nil // the state machine refuses a login without claims, and reports that
	}
	for name, alternatives := range patterns {
		name = strings.TrimPrefix(name, "/") // a claim may be named by a JSON pointer
		admitsOthers := func(pattern string) bool {
			return (isKnownIssuer || isCIClaim(name, pattern)) && !restrictsRepositoryOwner(name, pattern)
		}
		if !slices.ContainsFunc(alternatives, admitsOthers) {
			return nil
		}
	}
	return errNoOwner
}

// isCIClaim reports whether a claim has one of the names that GitHub and GitLab use, or is a subject in their form.
func isCIClaim(claim, pattern string) bool {
	if claim == "sub" {
		return strings.HasPrefix(pattern, "repo:") || strings.HasPrefix(pattern, "project_path:")
	}
	return IsCIJobClaim(claim) || ciOwnerClaim.MatchString(claim)
}

// ClaimsAsPatterns returns the patterns of each claim of l. An exact claim becomes a pattern without wildcards.
func ClaimsAsPatterns(l *fsm.LoginBinding) map[string][]string {
	patterns := map[string][]string{}
	maps.Copy(patterns, l.ClaimPatterns)
	for name, value := range l.Claims {
		patterns[name] = []string{strings.ReplaceAll(value, "*", "_")} // this * is not a wildcard
	}
	return patterns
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
