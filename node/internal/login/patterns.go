package login

import (
	"fmt"
	"slices"

	"github.com/go-jose/go-jose/v4/json"

	"github.com/keycustodian/keycustodian/fsm"
)

// checkPatterns checks each claim for which the binding has patterns. The claim must match one of its patterns, or
// be an array with an element that does.
func checkPatterns(binding *fsm.LoginBinding, payload []byte) error {
	for _, name := range binding.PatternNames() {
		value := lookupClaim(payload, name)
		if value == nil {
			return forbidden(fmt.Sprintf("the JWT has no claim %q", name))
		}
		var items []json.RawMessage
		if json.Unmarshal(value, &items) != nil {
			items = []json.RawMessage{value}
		}
		if !slices.ContainsFunc(items, func(item json.RawMessage) bool {
			text, ok := scalarText(item)
			return ok && fsm.MatchesClaim(binding.ClaimPatterns[name], text)
		}) {
			shown, ok := scalarText(value)
			if !ok {
				shown = string(value)
			}
			return forbidden(fmt.Sprintf("the role does not allow the value %.200q of the claim %q", shown, name))
		}
	}
	return nil
}
