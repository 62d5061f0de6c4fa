package keys

import (
	"encoding/hex"
	"maps"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
)

// Programs find a key by its PKCS #11 ID and label, its identity. This file copies the identity of an imported or
// adopted key into the key labels that the agent reads, and from there into an exported file.

// labelsWithIdentity returns spec.Labels, plus the identity in file if the import creates a key at version 1. Labels
// that the caller has set take precedence.
//
// An ID or label that is in use is not copied, since its owner's programs could then get the wrong key. The key label
// is left empty instead, which the agent ignores and callers report. The check is not atomic with the import.
func labelsWithIdentity(view *fsm.View, spec ImportSpec, file *keyfile.Key) map[string]string {
	if _, exists := view.Key(spec.Name); exists || spec.Version > 1 {
		return spec.Labels
	}
	labels := maps.Collect(maps.All(spec.Labels))
	identity := keylabel.IdentityAttributes(spec.Name, file.ID, file.Label)
	// The key's name is a label too. If another key owns that label, NAME@1 tells the agent not to use the name. A key
	// without an identity is left as it is, because a rebuild must not change the labels of its backup.
	name := keylabel.Attribute{Key: keylabel.PKCS11Label, Value: spec.Name}
	if _, isSet := labels[name.Key]; !isSet && identity != nil && isAttributeInUse(view, name) {
		labels[name.Key] = FormatVersionRef(spec.Name, 1)
	}
	for _, attribute := range identity {
		if _, isSet := labels[attribute.Key]; isSet || len(labels) >= fsm.MaxLabels {
			continue
		}
		if attribute.RejectionReason() != "" || isAttributeInUse(view, attribute) {
			attribute.Value = ""
		}
		labels[attribute.Key] = attribute.Value
	}
	return labels
}

// isAttributeInUse reports whether the attribute belongs to a key version that is not destroyed. A key's name counts
// as a label of all its versions.
func isAttributeInUse(view *fsm.View, attribute keylabel.Attribute) bool {
	if key, ok := view.Key(attribute.Value); ok && attribute.Key == keylabel.PKCS11Label {
		for version := range view.Versions(key.ID) {
			if version.State.Live() {
				return true
			}
		}
	}
	for _, value := range attribute.LookupValues() {
		for key := range view.KeysWith(fsm.Label{Key: attribute.Key, Value: value}, "", "") {
			if version, ok := view.Version(key.ID, 1); ok && version.State.Live() {
				return true
			}
		}
	}
	return false
}

// copyIdentityToFile replaces the default ID and label in the export file of version 1 with those that key stores. A
// key with only an ID gets its name as the label, as at the agent.
func copyIdentityToFile(key *fsm.Key, file *keyfile.Key) {
	for _, label := range key.Labels { // sorted, so the ID comes first
		if id, err := hex.DecodeString(label.Value); label.Key == keylabel.PKCS11ID && err == nil {
			file.ID, file.Label = id, key.Name
		} else if label.Key == keylabel.PKCS11Label && label.Value != "" && len(label.Value) <= keyfile.MaxLabel {
			file.Label = label.Value
		}
	}
}
