package keys

import (
	"encoding/hex"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
)

// PKCS #11 applications find a key by two attributes, its ID and its label, which together are its
// identity. An imported or adopted key retains its identity, so that they need not be reconfigured.
//
// The cluster stores each attribute as a key label: one of the name-value pairs that any key can have, not
// to be confused with the PKCS #11 label. The agent, the process through which these applications reach
// the cluster, reads the key labels. A stored attribute denotes version 1 of the key. The agent also
// accepts the key's name as a PKCS #11 label.

// labelsWithIdentity returns the key labels for an import: spec.Labels, plus the identity in file if the
// import creates a key at version 1. spec.Labels takes precedence.
//
// An attribute is not copied if it is invalid, or if another key has it, since that key's applications could
// then get the wrong key. Its key label gets an empty value instead, which the agent ignores, and from which
// callers can report the omission. The check for other keys is not atomic with the import.
func labelsWithIdentity(view *fsm.View, spec ImportSpec, file *keyfile.Key) []fsm.Label {
	if _, exists := view.Key(spec.Name); exists || spec.Version > 1 {
		return spec.Labels
	}
	labels := map[string]string{}
	for _, label := range spec.Labels {
		labels[label.Key] = label.Value
	}
	identity := keylabel.IdentityAttributes(spec.Name, file.ID, file.Label)

	// The new key's name may already be another key's PKCS #11 label. Storing NAME@1 as the new key's
	// PKCS #11 label then stops the agent from using the name. This is skipped if the file has no identity,
	// because a rebuild must reproduce exactly the key labels in its backup.
	nameAsLabel := keylabel.Attribute{Key: keylabel.PKCS11Label, Value: spec.Name}
	_, hasExplicitLabel := labels[keylabel.PKCS11Label]
	if !hasExplicitLabel && identity != nil && isAttributeInUse(view, nameAsLabel) {
		labels[keylabel.PKCS11Label] = FormatVersionRef(spec.Name, 1)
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
	return SortedLabels(labels)
}

// isAttributeInUse reports whether the attribute belongs to a key version that is not destroyed. A key's name counts
// as a PKCS #11 label of all its versions.
func isAttributeInUse(view *fsm.View, attribute keylabel.Attribute) bool {
	if key, ok := view.Key(attribute.Value); ok && attribute.Key == keylabel.PKCS11Label {
		for version := range view.Versions(key.ID) {
			if version.State.Live() {
				return true
			}
		}
	}
	for _, value := range attribute.LookupValues() { // a hexadecimal ID may be stored in either case
		for key := range view.KeysWith(fsm.Label{Key: attribute.Key, Value: value}, "" /* prefix */, "" /* after */) {
			if version, ok := view.Version(key.ID, 1); ok && version.State.Live() {
				return true
			}
		}
	}
	return false
}

// copyIdentityToFile replaces the default identity in the export file of version 1 with the one that key
// stores. If key stores only an ID, its name becomes the PKCS #11 label, as it does in the agent.
func copyIdentityToFile(key *fsm.Key, file *keyfile.Key) {
	// key.Labels is sorted with the ID first, so a stored PKCS #11 label overwrites the name.
	for _, label := range key.Labels {
		switch label.Key {
		case keylabel.PKCS11ID:
			if id, err := hex.DecodeString(label.Value); err == nil {
				file.ID, file.Label = id, key.Name
			}
		case keylabel.PKCS11Label:
			if label.Value != "" && len(label.Value) <= keyfile.MaxLabel {
				file.Label = label.Value
			}
		}
	}
}
