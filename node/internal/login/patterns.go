package login

import (
	"fmt"
	"slices"

	"github.com/go-jose/go-jose/v4/json"

	"github.com/keycustodian/keycustodian/fsm"
)

// checkPatterns checks the claims in a JWT's payload against the wildcard patterns in binding, which holds a login
// client's requirements for JWTs. Each claim that has patterns must be present and match one of them.
func checkPatterns(binding *fsm.LoginBinding, payload []byte) error {
	for _, name := range binding.PatternNames() {
		value := lookupClaim(payload, name)
		if value == nil {
			return forbidden(fmt.Sprintf("the JWT has no claim %q, which the role requires", name))
		}
		if !claimMatches(value, binding.ClaimPatterns[name]) {
			shown, ok := scalarText(value)
			if !ok {
				shown = string(value)
			}
			return forbidden(fmt.Sprintf("the role does not allow the value %.200q of the claim %q", shown, name))
		}
	}
	return nil
}

// claimMatches reports whether value is a string, number or boolean that matches one of patterns, or an array with
// such an element.
func claimMatches(value json.RawMessage, patterns []string) bool {
	var items []json.RawMessage
	if err := json.Unmarshal(value, &items); err != nil {
		items = []json.RawMessage{value} // not an array
	}
	return slices.ContainsFunc(items, func(item json.RawMessage) bool {
		text, ok := scalarText(item)
		return ok && fsm.MatchesClaim(patterns, text)
	})
}
