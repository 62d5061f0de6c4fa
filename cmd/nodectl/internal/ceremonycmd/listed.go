package ceremonycmd

import (
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// AskerOf names who asked for a ceremony in a list.
func AskerOf(c api.Ceremony) string { return askedBy(c) }

// RequestOf says what a ceremony in a list asks for: "to sign with release". A list lacks the bytes
// that are signed, so this is only what the node reports.
func RequestOf(c api.Ceremony) string {
	switch action := fsm.KeyAction(c.Action); {
	case c.Kind == fsm.CeremonyKeyUse.String() && action.Verb() == fsm.Manage:
		return "to " + verbOf(action) + " " + c.Key
	case c.Kind == fsm.CeremonyKeyUse.String():
		return "to " + verbOf(action) + " with " + c.Key
	case c.Kind == fsm.CeremonyKeyRule.String():
		return "to change the rule of " + c.Key
	case c.Kind == fsm.CeremonyKeyPolicy.String():
		return "to change the clients or copies of " + c.Key
	case c.Kind == fsm.CeremonyKeyExport.String():
		return "to export " + c.Key
	case c.Kind == fsm.CeremonyKeyImport.String():
		return "to import " + c.Key
	case c.Action != "":
		return "to " + c.Action
	}
	for kind := range fsm.CeremonyKind(32) { // more than there are
		if _, purpose, ok := strings.Cut(purposeOf(kind), ": "); ok && kind.String() == c.Kind {
			return "to " + purpose
		}
	}
	return "for a ceremony of the kind " + c.Kind
}

func verbOf(action fsm.KeyAction) string {
	if action == fsm.ActionMAC {
		return "make a MAC"
	}
	return string(action)
}

// PolicyText is a policy in one line.
func PolicyText(p api.Policy) string { return policyText(p) }
