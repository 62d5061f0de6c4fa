package fsm

import (
	"maps"
	"slices"
	"strings"
	"unicode"
)

// A [LoginBinding] can match the claims of a JWT against wildcard patterns. A public issuer such as
// GitHub signs JWTs for all of its users, so a pattern like "repo:*" would let any of them log in.
// This file implements the matching, and refuses bindings that are recognisably too broad. That check
// is a heuristic: it cannot know every value that anyone can obtain from an issuer.
//
// All nodes must accept the same bindings, so any change to the matching or to the heuristic
// requires a new command version.

// PatternNames returns the names in l.ClaimPatterns, sorted.
func (l *LoginBinding) PatternNames() []string { return slices.Sorted(maps.Keys(l.ClaimPatterns)) }

// MatchesClaim reports whether the whole of value matches at least one of the patterns. In a pattern,
// "*" matches any sequence of characters, including the empty one. Every other character matches
// only itself, and no character in value is special.
func MatchesClaim(patterns []string, value string) bool {
	return slices.ContainsFunc(patterns, func(pattern string) bool { return matchesPattern(pattern, value) })
}

// matchesPattern reports whether value matches one pattern. The text before the first star must be a
// prefix of value, and the text after the last star a suffix. Each literal in between is matched at
// its first occurrence, which leaves the most input for the rest, so no backtracking is needed.
func matchesPattern(pattern, value string) bool {
	literal, pattern, hasStar := strings.Cut(pattern, "*")
	if !hasStar {
		return value == literal
	}
	// From here on, pattern and value hold the parts that are yet to be matched.
	value, found := strings.CutPrefix(value, literal)
	for found {
		literal, pattern, hasStar = strings.Cut(pattern, "*")
		if !hasStar {
			return strings.HasSuffix(value, literal)
		}
		_, value, found = strings.Cut(value, literal)
	}
	return false
}

// subjectTemplates are the forms of the sub claim at well-known issuers, with a zero byte in place of
// each name. A valid pattern contains no zero byte, so it can match a template only by having stars
// in place of all the names. Such a pattern matches every subject of that form.
var subjectTemplates = []string{
	// GitHub
	"repo:\x00/\x00:ref:refs/heads/\x00",
	"repo:\x00/\x00:ref:refs/tags/\x00",
	"repo:\x00/\x00:environment:\x00",
	"repo:\x00/\x00:pull_request",
	// GitLab
	"project_path:\x00/\x00:ref_type:branch:ref:\x00",
	"project_path:\x00/\x00:ref_type:tag:ref:\x00",
	// Kubernetes
	"system:serviceaccount:\x00:\x00",
	// SPIFFE
	"spiffe://\x00/\x00",
}

// isCallerControlledClaim reports whether claim is one of a few claims whose value the owner of any
// GitHub or GitLab repository can choose, and which therefore do not identify the caller. The name may
// be written as a JSON pointer, with a leading "/".
func isCallerControlledClaim(claim string) bool {
	return slices.Contains([]string{"ref", "ref_type", "ref_protected", "event_name"}, strings.TrimPrefix(claim, "/"))
}

// matchesAnyOwner reports whether a pattern for the sub claim of a GitHub or GitLab repository
// recognisably omits the owner's name, as in "repo:*:environment:prod" or "*:ref:refs/heads/main".
func matchesAnyOwner(pattern string) bool {
	beforeStar, afterStar, hasStar := strings.Cut(pattern, "*")
	if !hasStar {
		return false
	}
	if beforeStar == "" { // only the rest of the pattern can show that it is for a repository
		return strings.Contains(afterStar, ":ref:") || strings.Contains(afterStar, ":environment:")
	}
	return beforeStar == "repo:" || beforeStar == "project_path:"
}

// matchesAnybody reports whether a claim with these patterns is known not to restrict who can log in.
// That is the case if the caller controls the claim, if a pattern has a star but no letter or digit,
// or if the claim is sub and a pattern matches every owner at a well-known issuer.
func matchesAnybody(claim string, patterns []string) bool {
	isNameChar := func(r rune) bool { return r > unicode.MaxASCII || unicode.IsLetter(r) || unicode.IsDigit(r) }
	isBareWildcard := func(p string) bool { return strings.Contains(p, "*") && !strings.ContainsFunc(p, isNameChar) }
	if isCallerControlledClaim(claim) || slices.ContainsFunc(patterns, isBareWildcard) {
		return true
	}
	if strings.TrimPrefix(claim, "/") != "sub" {
		return false
	}
	if slices.ContainsFunc(patterns, matchesAnyOwner) {
		return true
	}
	return slices.ContainsFunc(subjectTemplates, func(template string) bool { return MatchesClaim(patterns, template) })
}

// errPatternsTooBroad is the error for a binding in which no claim restricts who can log in.
//
// Its example does not match newer GitHub repositories, whose subjects contain IDs.
// [LoginBinding.Validate] returns a better message for users.
var errPatternsTooBroad = refuse(BadRequest, "these patterns admit anybody who gets a JWT from the issuer: "+
	"restrict them to an owner, a namespace or a group, as in repo:acme/*")

// validatePatterns checks that the binding's patterns are well formed, and that at least one of its
// claims, exact or with patterns, appears to restrict who can log in.
func (l *LoginBinding) validatePatterns() *Error {
	isRestricted := false
	for _, name := range l.ClaimNames() {
		// An exact claim restricts who can log in, unless the caller controls its value. In a binding
		// without patterns, even a caller-controlled claim counts: command version 11, which has no
		// patterns, accepts such bindings, and they must remain valid.
		if len(l.ClaimPatterns) == 0 || !isCallerControlledClaim(name) {
			isRestricted = true
		}
	}

	valueCount := len(l.Claims)
	for _, name := range l.PatternNames() {
		patterns := l.ClaimPatterns[name]
		if _, hasExactValue := l.Claims[name]; hasExactValue || len(patterns) == 0 {
			return refuse(BadRequest, "claim %.40q must have either an exact value or patterns, but not both", name)
		}
		valueCount += len(patterns)
		if valueCount > MaxLoginValues {
			return refuse(BadRequest, "a login's claims can have at most %d values and patterns in total",
				MaxLoginValues)
		}
		for i, pattern := range patterns {
			if err := validateClaim(name, pattern); err != nil {
				return err
			}
			if i > 0 && patterns[i-1] >= pattern {
				return refuse(BadRequest,
					"malformed request: the patterns of claim %.40q must be distinct and in ascending order", name)
			}
			if strings.Contains(pattern, "**") {
				return refuse(BadRequest, "claim %.40q: use * instead of **; a single * already matches '/' and ':'",
					name)
			}
		}
		isRestricted = isRestricted || !matchesAnybody(name, patterns)
	}

	if !isRestricted {
		return errPatternsTooBroad
	}
	return nil
}
