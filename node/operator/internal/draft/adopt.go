package draft

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// A node can be prepared with a card that already holds keys. The set-up then adopts those keys: the cluster imports
// the card's DKEK, and registers each key under a name derived from its label. Applications find a key by its PKCS #11
// ID or label, so the key retains both unless they are invalid or belong to another key.

// draftAdoptions returns an Adopt step for each card that was prepared with existing keys. It sets s.DKEK.KCV to the
// cards' key check value, and stores each card's warnings in warnings, by node ID.
//
// codes describes the nodes that "nodectl node setup" has prepared. s.DKEK is nil if the set-up generates a DKEK
// instead of importing one.
func (dr *Drafter) draftAdoptions(
	ctx context.Context, s *Setup, codes []nodecode.Code, warnings map[string][]string,
) (steps []plan.Terms, _ error) {
	names, owners := keyNames{}, identityOwners{}
	for _, code := range codes {
		if traits := devicekind.Named(code.DeviceKind); traits.Software || traits.Module {
			continue // not a card
		}
		state, err := dr.QuerySetupState(ctx, joiningMember(code).Endpoint, nil)
		switch card := state.Card; {
		case err != nil && s.DKEK != nil:
			// The set-up imports a DKEK, so it must know whether this card has keys to adopt. A set-up that
			// generates its DKEK adopts nothing, and leaves it to checkPrepared to report the node's failure.
			return nil, err
		case card == nil: // nothing to adopt
		case s.DKEK == nil:
			return nil, hints.Wrap("pass --at with the node at which the card's DKEK share files will be entered "+
				"(docs/tasks/existing-card.md)",
				fmt.Errorf("the card of %s has existing keys, so the cluster must import its DKEK", code.Name))
		case s.DKEK.KCV != "" && !strings.EqualFold(s.DKEK.KCV, card.KCV):
			return nil, hints.Wrap("omit --kcv, and use only cards with the same DKEK",
				fmt.Errorf("the card of %s has the DKEK %.16q, not %.16q", code.Name, card.KCV, s.DKEK.KCV))
		case len(card.IDs) != len(card.Objects):
			return nil, fmt.Errorf("invalid response from node %s: %d PKCS #11 IDs for the %d objects on its card",
				code.Name, len(card.IDs), len(card.Objects))
		default:
			s.DKEK = new(*s.DKEK) // modify a copy of the caller's value
			s.DKEK.KCV = card.KCV
			step := &plan.Adopt{Node: code.ID.String(), Objects: names.assign(card.Objects)}
			warnings[step.Node] = owners.assign(step.Objects, card.IDs)
			steps = append(steps, step)
		}
	}
	return steps, nil
}

// identityOwners maps each PKCS #11 ID and label to the name of the first key that is adopted with it.
type identityOwners map[keylabel.Attribute]string

// assign predicts which IDs and labels the node will store when it adopts the objects in order, and returns a warning
// for each one that a key will lose. ids holds the PKCS #11 ID of each object.
func (owners identityOwners) assign(objects []plan.CardObject, ids [][]byte) (warnings []string) {
	for i, o := range objects {
		if o.Name == "" {
			continue // the object is not adopted
		}
		// A key's name also serves as a PKCS #11 label. Claim that label, unless an earlier key already owns it.
		nameLabel := keylabel.Attribute{Key: keylabel.PKCS11Label, Value: o.Name}
		owners[nameLabel] = cmp.Or(owners[nameLabel], o.Name)
		if owners[nameLabel] != o.Name {
			warnings = append(warnings, fmt.Sprintf("the %v is already used by key %s, "+
				"so key %s gets only the label %[3]s@1",
				nameLabel, owners[nameLabel], o.Name))
			o.Label = "" // the key loses its label from the card too
		}
		// The key retains each attribute from the card (ID and label) that is valid and has no owner yet.
		for _, attribute := range keylabel.IdentityAttributes(o.Name, ids[i], o.Label) {
			if obstacle, owner := attribute.RejectionReason(), owners[attribute]; obstacle != "" || owner != "" {
				reason := cmp.Or(obstacle, "key "+owner+" already uses it")
				warnings = append(warnings, fmt.Sprintf("key %s will lose the %v: %s; "+
					"update any application that finds the key by that value", o.Name, attribute, reason))
			} else {
				owners[attribute] = o.Name
			}
		}
	}
	return warnings
}

// keyNames maps the fingerprint of each adopted key to the name assigned to it.
type keyNames map[string]string

var invalidNameChars = regexp.MustCompile(`[^a-z0-9._/-]+`)

// nameFromLabel converts a label to a valid key name, reserving 16 bytes for a suffix. It returns "" if the label has
// no usable characters.
func nameFromLabel(label string) string {
	name := strings.Trim(invalidNameChars.ReplaceAllString(strings.ToLower(label), "-"), "._/-")
	return name[:min(len(name), fsm.MaxKeyNameLen-16)]
}

// assign names keys after their labels. If several labels yield the same name, each key's slot number is appended, so
// that no application finds the wrong key under the plain name. Duplicates stay unnamed, as do the objects that cannot
// be adopted, whose Obstacle field holds the reason.
func (names keyNames) assign(objects []api.CardObject) (named []plan.CardObject) {
	for _, o := range objects {
		entry := plan.CardObject{CardObject: o}
		// A name is taken if it is already assigned, on this card or an earlier one, or if the label of a
		// different adoptable key on this card yields it too.
		isTaken := func(name string) bool {
			return slices.Contains(slices.Collect(maps.Values(names)), name) ||
				slices.ContainsFunc(objects, func(other api.CardObject) bool {
					return other.Obstacle == "" && other.Fingerprint != o.Fingerprint &&
						nameFromLabel(other.Label) == name
				})
		}
		if first, ok := names[o.Fingerprint]; ok {
			entry.Obstacle = "it is the same key as " + first
		} else if o.Obstacle == "" {
			entry.Name = nameFromLabel(o.Label)
			for entry.Name == "" || isTaken(entry.Name) {
				entry.Name = fmt.Sprintf("%s-%d", cmp.Or(entry.Name, "key"), o.Slot)
			}
			names[o.Fingerprint] = entry.Name
		}
		named = append(named, entry)
	}
	return named
}
