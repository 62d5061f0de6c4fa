package describe

import "testing"

func TestAPatternThatLeavesTheOwnerOpenIsNoticed(t *testing.T) {
	for want, patterns := range map[bool][]string{
		true: {"repo:acme*", "repo:*/app:*", "*:acme/app", "system:serviceaccount:*:web", "*acme.com", "*@acme.*",
			"spiffe://acme.org*", "*/ci.yml@refs/heads/main"},
		false: {"ops", "repo:acme/*", "repo:acme/app:ref:refs/tags/v*", "system:serviceaccount:shop:*", "*@acme.com"},
	} {
		for _, pattern := range patterns {
			if hasWildcardOwner(pattern) != want {
				t.Errorf("%s: want %v", pattern, want)
			}
		}
	}
}
