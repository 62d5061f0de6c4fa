package plan

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// Adopt is the step that imports the existing keys on a member's card into the cluster.
type Adopt struct {
	Node    string       `json:"node"`
	Objects []CardObject `json:"objects"`
}

// CardObject is an object on a card, with the key name to assign to it. An object without a name is not adopted.
type CardObject struct {
	api.CardObject
	Name string `json:"name,omitempty"`
}

// AdoptedObjects returns the objects that have been assigned a name.
func (s *Adopt) AdoptedObjects() []CardObject {
	return slices.DeleteFunc(slices.Clone(s.Objects), func(o CardObject) bool { return o.Name == "" })
}

// Describe implements [Terms]. It lists each adopted key for the approvers, and warns about every other object.
func (s *Adopt) Describe(step *Step) (Facts, error) {
	member, memberErr := step.Plan.Member(s.Node) // an invalid key name takes precedence over memberErr
	card := "the card of " + member.Name
	facts := Facts{
		Text: fmt.Sprintf("adopt %s from %s, without erasing the card",
			words.Count(len(s.AdoptedObjects()), "key"), card),
		Pauses: "other programs cannot open " + card + " while its node runs; their keys stay in it",
		Warnings: []string{
			"anyone with " + card + " and its PIN can still use the original keys, even after the cluster deletes them",
			"a later rekey erases " + card + ": adopted keys are loaded again, but without the labels, IDs and " +
				"certificates that other programs use to find them",
		},
	}
	for _, o := range s.Objects {
		text := fmt.Sprintf("slot %d, %s, %q", o.Slot, cmp.Or(o.Type, "unknown type"), o.Label)
		if o.Name == "" {
			facts.Warnings = append(facts.Warnings,
				fmt.Sprintf("not adopted at %s: %s: %s", member.Name, text, o.Obstacle))
			continue
		}
		if err := fsm.ValidateKeyName(o.Name); err != nil {
			return facts, err
		}
		text += " -> " + o.Name
		if o.Certificate {
			text += ", with its certificate"
		}
		if o.Derives {
			text += ", also for ECDH"
		}
		facts.Details = append(facts.Details, text+"; key "+o.Fingerprint)
	}
	if len(s.AdoptedObjects()) < len(s.Objects) {
		facts.Warnings = append(facts.Warnings,
			"objects that exist only on "+card+" are not backed up, "+
				"and block a rekey until you delete them or replace the card")
	}
	return facts, memberErr
}
