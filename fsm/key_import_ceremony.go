package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// This file implements the ceremony that imports plaintext keys, as opposed to keys that are
// already wrapped under the DKEK. The operator encrypts the keys to the ceremony's single
// recipient, a node. That node wraps them under the DKEK, and commits each one with a KeyImportAt
// command. The ceremony can succeed once all of them are in the state.
//
// Some devices cannot wrap a plaintext key. The ceremony request then names a sharing as its
// Source, and the holders release their shares so that the recipient can reconstruct the DKEK in
// its host's memory and wrap the keys there.

// privateImportSince is the first command version that supports [CeremonyKeyImport].
const privateImportSince = 9

// ImportTerms is the part of a ceremony request that describes the keys that a [CeremonyKeyImport]
// imports. They become versions of one named key. The terms contain no key material.
type ImportTerms struct {
	Name string      `cbor:"1,keyasint"`
	Type hsm.KeyType `cbor:"2,keyasint"`

	// Usage, Labels, Policy and Legacy are the settings of a new key, as in [KeyCreate]. They are
	// zero if the ceremony adds versions to an existing key.
	Usage  Verbs     `cbor:"3,keyasint,omitempty"`
	Labels []Label   `cbor:"4,keyasint,omitempty"`
	Policy KeyPolicy `cbor:"5,keyasint"`
	Legacy bool      `cbor:"6,keyasint,omitempty"`

	// Keys lists the versions to import, in ascending order of their numbers.
	Keys []ImportedKey `cbor:"7,keyasint"`

	// By is the fingerprint of the operator who requested the import.
	By dkek.Fingerprint `cbor:"8,keyasint"`

	// Alone requests an import without approvals. It is allowed only if the ceremony releases no
	// shares and [View.ImportsAlone] returns true.
	Alone bool `cbor:"9,keyasint,omitempty"`
}

// ImportedKey identifies one of the key versions in [ImportTerms].
type ImportedKey struct {
	// Version is the number that the version will have.
	Version uint64 `cbor:"1,keyasint"`

	// Source is a hash that identifies the key material, and becomes the version's
	// [Imported.Source]. For a key pair, it is the fingerprint of the public key.
	Source dkek.Hash `cbor:"2,keyasint"`
}

// ImportsAlone reports whether a single operator may import plaintext keys under the given name without
// approvals, provided that no shares are released.
//
// Whoever imports a plaintext key knows it, and can use it outside the cluster. That would bypass dual
// control and the name's approval rule. If either of them applies, the import therefore needs approvals.
func (v *View) ImportsAlone(name string) bool {
	return !v.DualControl() && !v.Rule(name).RequiresApproval()
}

// HasImported reports whether the named key has an imported version with the number and source of
// want.
func (v *View) HasImported(name string, want ImportedKey) bool {
	key, ok := v.Key(name)
	if !ok {
		return false
	}
	version, ok := v.Version(key.ID, want.Version)
	return ok && version.Imported != nil && version.Imported.Source == want.Source
}

// ImportsLeft returns the entries of terms.Keys that have not been imported yet.
func (v *View) ImportsLeft(terms *ImportTerms) []ImportedKey {
	return slices.DeleteFunc(slices.Clone(terms.Keys), func(key ImportedKey) bool {
		return v.HasImported(terms.Name, key)
	})
}

// importNeedsShares reports whether a key import request names a sharing, from whose shares the
// recipient reconstructs the DKEK in its host's memory.
func (r *CeremonyRequest) importNeedsShares() bool { return r.Source != SharingRef{} }

// validateKeyImport performs the checks of a key import request that do not depend on the state.
func (r *CeremonyRequest) validateKeyImport(commandVersion uint64) *Error {
	terms := r.Import
	switch {
	case terms.Alone && r.importNeedsShares():
		return refuse(BadRequest, "malformed request: an import that uses DKEK shares requires approvals")
	case len(terms.Keys) == 0 || len(terms.Keys) > MaxImportKeys:
		return refuse(BadRequest, "the import contains %d keys, but must contain 1 to %d",
			len(terms.Keys), MaxImportKeys)
	}

	var previousVersion uint64
	for i, key := range terms.Keys {
		if key.Version <= previousVersion || key.Version > MaxKeyVersionNumber {
			return refuse(BadRequest, "the versions to import must be in ascending order, and between 1 and %d",
				MaxKeyVersionNumber)
		}
		isDuplicate := slices.ContainsFunc(terms.Keys[:i], func(earlier ImportedKey) bool {
			return earlier.Source == key.Source
		})
		if key.Source == (dkek.Hash{}) || isDuplicate {
			return refuse(BadRequest,
				"version %d of the import has no key, or has the same key as an earlier version: "+
					"specify a different key for each version", key.Version)
		}
		previousVersion = key.Version
	}

	if err := validateText("key type", string(terms.Type), MaxShortNameLen); err != nil {
		return err
	}
	if err := validateLabels(terms.Labels); err != nil {
		return err
	}
	if err := terms.Policy.validate(); err != nil {
		return err
	}
	return validateKeyName(commandVersion, terms.Name)
}

// prepareKeyImport checks a request to open a key import against the state, and completes the row
// of the new ceremony. An import that needs no approvals is marked as approved at once. The keys
// themselves are checked later, by the commands that commit them.
func (t *txn) prepareKeyImport(request *CeremonyRequest, ceremony *Ceremony) *Error {
	if _, ok := t.Operator(request.Import.By); !ok {
		return refuse(NotAllowed, "only an operator may import keys")
	}
	// The name must not differ only in case from one that is in use.
	if err := t.CheckSpelling(request.Import.Name); err != nil {
		return err
	}
	if request.Import.Alone {
		if !t.ImportsAlone(request.Import.Name) {
			return refuse(Conflict,
				"importing key %s requires approvals, but the import was requested without them: start it again",
				request.Import.Name)
		}
		ceremony.Approved = t.logIndex // a non-zero log index marks the ceremony as approved
	}

	if !request.importNeedsShares() {
		return nil
	}
	// The holders release their shares to one node, as they do to provision a device.
	return t.prepareProvisionOrDrill(request, ceremony)
}

// checkAllImported checks that all keys of an import ceremony are in the state, which is the
// condition for closing the ceremony as a success.
func (t *txn) checkAllImported(ceremony *Ceremony) *Error {
	request, err := parseCeremonyRequest(ceremony.Open) // Open is the encoded request
	if err != nil {
		return err
	}
	if missing := t.ImportsLeft(request.Import); len(missing) > 0 {
		return refuse(WrongState, "cannot complete the ceremony: %s has not been imported",
			versionName(request.Import.Name, missing[0].Version))
	}
	return nil
}

// keyImportAttrs returns the audit attributes of a key import request. The request must have been
// validated, so that it has at least one key.
func (r *CeremonyRequest) keyImportAttrs() auditAttrs {
	keys := r.Import.Keys
	return newAttrs("key_type", string(r.Import.Type)).
		with("versions", formatInt(keys[0].Version)+"-"+formatInt(keys[len(keys)-1].Version)).
		with("host_has_dkek", valueIf(r.importNeedsShares(), "true"))
}
