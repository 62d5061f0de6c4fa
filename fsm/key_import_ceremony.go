package fsm

import (
	"slices"
	"time"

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

	// KeySettings are the settings of a new key. They are zero if the ceremony adds versions to an existing key.
	KeySettings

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

// A rebuild imports the key versions of the previous cluster into a new one. Programs that use the keys
// rely on two properties of a version, its "history", which the import therefore preserves:
//
//   - The creation time, which would otherwise become the time of the import.
//   - The mark, a tag that a program attaches to the versions that it disables, so that it can later
//     enable only those versions (see KeyMarkedState).

// importHistorySince is the first command version in which a rebuild preserves the creation times and marks of
// key versions. See [Imported.Created] and [KeyImport.Mark].
const importHistorySince = 13

// maxJSONYear is the last year that the API's JSON encoding of a time can represent.
const maxJSONYear = 9999

// validateTime checks that the API can encode a time from a previous cluster, given in Unix milliseconds.
func validateTime(millis int64) *Error {
	if millis < 0 || time.UnixMilli(millis).UTC().Year() > maxJSONYear {
		return refuse(BadRequest,
			"invalid record from the previous cluster: the time must be between the years 1970 and %d", maxJSONYear)
	}
	return nil
}

// FirstCreated returns the creation time that callers see, in Unix milliseconds. Unlike v.Created, it is
// preserved by a rebuild. Programs such as the KMS plugin store this time to recognise a version.
func (v *Version) FirstCreated() int64 {
	if v.Imported != nil && v.Imported.Created != 0 {
		return v.Imported.Created
	}
	return v.Created
}

// hasHistory reports whether b specifies a creation time or a mark from before a rebuild.
func (b *KeyImport) hasHistory() bool { return b.Import.Created != 0 || b.Mark != "" }

// validateHistory checks the creation time and the mark. The time may be later than the log time, because
// the old cluster's clock may have been ahead, and that must not prevent the import of a key.
func (b *KeyImport) validateHistory(t *txn) *Error {
	cluster, _ := t.Cluster()
	isRebuilt := len(cluster.RebuiltFrom) > 0
	switch {
	case b.hasHistory() && !isRebuilt:
		return refuse(WrongState,
			"only a rebuilt cluster can import a version with its creation time or mark (the record of which program "+
				"disabled it): omit both")
	case b.Mark != "" && !b.Disabled:
		return refuse(BadRequest,
			"malformed request: a version with a mark must be imported as disabled (the mark records which program "+
				"disabled it)")
	}
	if err := validateTime(b.Import.Created); err != nil {
		return err
	}
	return validateText("mark", b.Mark, MaxMarkLen)
}

// A key whose versions were imported accepts further ones from outside, and after a rebuild that is true of
// every key. Whoever supplies such a version may be able to use it elsewhere, for example in the previous
// cluster, where neither dual control nor the key's approval rule applies. The import therefore needs the
// same approvals as that of a plaintext key: those of the operators, and those that the rule requires.

// importPermitSince is the first command version that has [Permit.Import], and requires it.
const importPermitSince = 14

// VersionTerms identifies the key version whose import a [Permit] allows.
type VersionTerms struct {
	Name    string `cbor:"1,keyasint"` // the name of the key
	Version uint64 `cbor:"2,keyasint"` // the number that the version will have

	// Source identifies the key material, and becomes the version's [Imported.Source]. It is the SHA-256 of
	// the submitted blob. An object in a device has no fixed blob, so its Source is the SHA-256 of its
	// public key, or of its [Imported.Mark] if it is symmetric.
	Source dkek.Hash `cbor:"3,keyasint"`
}

func (v *VersionTerms) validate(commandVersion uint64) *Error {
	if v.Version == 0 || v.Version > MaxKeyVersionNumber || v.Source == (dkek.Hash{}) {
		return refuse(BadRequest, "malformed request: an import must have a source, and a version between 1 and %d",
			MaxKeyVersionNumber)
	}
	return validateKeyName(commandVersion, v.Name)
}

// ImportNeedsApproval reports whether adding a foreign version (see [Version.Foreign]) to the named key
// needs approvals. It returns false if the key does not exist, and during a rebuild, whose plan the
// operators have approved.
func (v *View) ImportNeedsApproval(name string) bool {
	if v.CommandVersion() < importPermitSince || v.Rebuilding() {
		return false
	}
	_, exists := v.Key(name)
	return exists && !v.ImportsAlone(name)
}

// permitForImport returns the permit for the foreign version that the command has added to an existing key.
// It returns nil if there is no such version, or if it needs no permit. It inspects the stored version and
// not the kind of command, so that no way of importing can be overlooked.
func (t *txn) permitForImport(caller dkek.Fingerprint) *Permit {
	version, ok := t.VersionByRequest(t.command.Request)
	if !ok || version.Imported == nil || version.Adopted {
		return nil
	}
	if _, isRetry := t.before.VersionByRequest(t.command.Request); isRetry {
		return nil
	}
	key, _ := t.KeyByID(version.Key)
	terms := &VersionTerms{Name: key.Name, Version: version.N, Source: version.Imported.Source}
	if !t.before.ImportNeedsApproval(key.Name) || t.hasApprovedPlaintextImport(caller, terms) {
		return nil
	}
	return &Permit{By: caller, Import: terms}
}

// hasApprovedPlaintextImport reports whether a live [CeremonyKeyImport] lets caller import the version. Such
// a ceremony has collected the approvals that a permit would need.
func (t *txn) hasApprovedPlaintextImport(caller dkek.Fingerprint, version *VersionTerms) bool {
	for ceremony := range t.OpenCeremonies() {
		if ceremony.Kind != CeremonyKeyImport || !ceremony.Live(t.now) {
			continue
		}
		request, err := parseCeremonyRequest(ceremony.Open)
		if err != nil || request.Import.Alone {
			continue
		}
		terms := request.Import
		listsVersion := slices.Contains(terms.Keys, ImportedKey{Version: version.Version, Source: version.Source})
		if terms.By == caller && terms.Name == version.Name && listsVersion {
			return true
		}
	}
	return false
}
