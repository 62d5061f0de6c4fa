package fsm

import (
	"maps"
	"slices"
	"strings"
	"unicode"
)

// PatternNames returns the names of the claims that have patterns, ascending.
func (l *LoginBinding) PatternNames() []string { return slices.Sorted(maps.Keys(l.ClaimPatterns)) }

// MatchesClaim reports whether the whole value matches one of the patterns. In a pattern, "*" stands for any text,
// also none. No other character is special, and none in the value.
func MatchesClaim(patterns []string, value string) bool {
	return slices.ContainsFunc(patterns, func(pattern string) bool { return matchesPattern(pattern, value) })
}

// matchesPattern takes the first occurrence of each part between two stars, so it never backtracks.
func matchesPattern(pattern, value string) bool {
	part, pattern, star := strings.Cut(pattern, "*")
	if !star {
		return value == part
	}
	value, ok := strings.CutPrefix(value, part)
	for ok {
		if part, pattern, star = strings.Cut(pattern, "*"); !star {
			return strings.HasSuffix(value, part)
		}
		_, value, ok = strings.Cut(value, part)
	}
	return false
}

// subjectTemplates are the forms of sub at GitHub, GitLab, Kubernetes and SPIFFE. A zero byte stands for each name,
// since only a star can match it. A change here, or in the functions below, needs a new command version.
var subjectTemplates = []string{
	"repo:\x00/\x00:ref:refs/heads/\x00", "repo:\x00/\x00:ref:refs/tags/\x00",
	"repo:\x00/\x00:environment:\x00", "repo:\x00/\x00:pull_request",
	"project_path:\x00/\x00:ref_type:branch:ref:\x00", "project_path:\x00/\x00:ref_type:tag:ref:\x00",
	"system:serviceaccount:\x00:\x00", "spiffe://\x00/\x00",
}

// isCallerControlledClaim reports whether the owner of any repository at GitHub or GitLab can choose a claim's value.
func isCallerControlledClaim(claim string) bool {
	return slices.Contains([]string{"ref", "ref_type", "ref_protected", "event_name"}, strings.TrimPrefix(claim, "/"))
}

// matchesAnyOwner reports whether a pattern for the sub of a repository has a star in place of the owner.
func matchesAnyOwner(pattern string) bool {
	head, rest, star := strings.Cut(pattern, "*")
	ofRepository := strings.Contains(rest, ":ref:") || strings.Contains(rest, ":environment:")
	return star && (head == "repo:" || head == "project_path:" || head == "" && ofRepository)
}

// matchesAnybody reports whether a pattern has only stars and punctuation, or names no owner in a known claim.
func matchesAnybody(claim string, patterns []string) bool {
	inName := func(r rune) bool { return r > unicode.MaxASCII || unicode.IsLetter(r) || unicode.IsDigit(r) }
	nameless := func(p string) bool { return strings.Contains(p, "*") && !strings.ContainsFunc(p, inName) }
	if isCallerControlledClaim(claim) || slices.ContainsFunc(patterns, nameless) {
		return true
	}
	return strings.TrimPrefix(claim, "/") == "sub" && (slices.ContainsFunc(patterns, matchesAnyOwner) ||
		slices.ContainsFunc(subjectTemplates, func(form string) bool { return MatchesClaim(patterns, form) }))
}

// errPatternsTooBroad is stored by Apply, so its text cannot change, although its example does not match newer GitHub
// repositories. Users get the refusal of [LoginBinding.Validate] instead.
var errPatternsTooBroad = refuse(BadRequest, "these patterns admit anybody who gets a JWT from the issuer: "+
	"name an owner, a namespace or a group, as in repo:acme/*")

func (l *LoginBinding) validatePatterns() *Error {
	values, restricts := len(l.Claims), false
	for _, name := range l.ClaimNames() { // version 11 has no patterns, and accepts any exact claim
		restricts = restricts || len(l.ClaimPatterns) == 0 || !isCallerControlledClaim(name)
	}
	for _, name := range l.PatternNames() {
		patterns := l.ClaimPatterns[name]
		if _, exact := l.Claims[name]; exact || len(patterns) == 0 {
			return refuse(BadRequest, "claim %.40q: want either an exact value or patterns", name)
		}
		if values += len(patterns); values > MaxLoginValues {
			return refuse(BadRequest, "a login's claims have at most %d values and patterns in all", MaxLoginValues)
		}
		for i, pattern := range patterns {
			if err := validateClaim(name, pattern); err != nil {
				return err
			} else if i > 0 && patterns[i-1] >= pattern {
				return refuse(BadRequest, "claim %.40q: want its patterns distinct and in ascending order", name)
			} else if strings.Contains(pattern, "**") {
				return refuse(BadRequest, "claim %.40q: write * for **, since one star already matches / and :", name)
			}
		}
		restricts = restricts || !matchesAnybody(name, patterns)
	}
	if !restricts {
		return errPatternsTooBroad
	}
	return nil
}
