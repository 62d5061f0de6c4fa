package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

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
