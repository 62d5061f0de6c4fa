package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// PrivateImportSince is the first command version that has [CeremonyKeyImport].
const PrivateImportSince = 9

// ImportTerms say which private keys a ceremony of kind [CeremonyKeyImport] brings in. They are encrypted to the
// ceremony's one recipient, which wraps them under the DKEK and commits each with a [KeyImportAt]. If the Open has
// a Source, the recipient's device cannot wrap a key from outside, and its host puts the DKEK together for that.
type ImportTerms struct {
	Name string      `cbor:"1,keyasint"`
	Type hsm.KeyType `cbor:"2,keyasint"`
	// Usage, Labels, Policy and Legacy are a new key's, as in [KeyCreate], and empty for further versions.
	Usage  Verbs     `cbor:"3,keyasint,omitempty"`
	Labels []Label   `cbor:"4,keyasint,omitempty"`
	Policy KeyPolicy `cbor:"5,keyasint"`
	Legacy bool      `cbor:"6,keyasint,omitempty"`
	// Keys are ascending by version.
	Keys []ImportedKey `cbor:"7,keyasint"`
	// By is the fingerprint of the operator who asked.
	By dkek.Fingerprint `cbor:"8,keyasint"`
	// Alone says that the ceremony needs no approvals: see [View.ImportsAlone].
	Alone bool `cbor:"9,keyasint,omitempty"`
}

// ImportedKey is one version in [ImportTerms].
type ImportedKey struct {
	Version uint64 `cbor:"1,keyasint"`
	// Source identifies the key, and becomes its [Imported.Source]. For a key pair it is the fingerprint of the public key.
	Source dkek.Hash `cbor:"2,keyasint"`
}

// ImportsAlone reports whether one operator may import private keys under a name without approvals, if no shares
// move. Whoever imports a key knows it, so dual control and the key's rule both demand approvals.
func (v *View) ImportsAlone(name string) bool {
	return !v.DualControl() && !v.Rule(name).RequiresApproval()
}

// HasImported reports whether a key of an import is in the state, under its name and number.
func (v *View) HasImported(name string, k ImportedKey) bool {
	key, ok := v.Key(name)
	if !ok {
		return false
	}
	version, ok := v.Version(key.ID, k.Version)
	return ok && version.Imported != nil && version.Imported.Source == k.Source
}

// ImportsLeft returns the keys of an import that are not in the state.
func (v *View) ImportsLeft(terms *ImportTerms) []ImportedKey {
	return slices.DeleteFunc(slices.Clone(terms.Keys), func(k ImportedKey) bool { return v.HasImported(terms.Name, k) })
}

func (o *CeremonyRequest) validateKeyImport(version uint64) *Error {
	i := o.Import
	switch {
	case i.Alone && o.Source != (SharingRef{}):
		return refuse(BadRequest, "shares move only with approvals")
	case len(i.Keys) == 0 || len(i.Keys) > MaxImportKeys:
		return refuse(BadRequest, "%d keys in one import: want 1 to %d", len(i.Keys), MaxImportKeys)
	}
	var last uint64
	for at, k := range i.Keys {
		if k.Version <= last || k.Version > MaxKeyVersionNumber {
			return refuse(BadRequest, "versions: want them ascending, from 1 to %d", MaxKeyVersionNumber)
		}
		if k.Source == (dkek.Hash{}) || slices.ContainsFunc(i.Keys[:at], func(x ImportedKey) bool { return x.Source == k.Source }) {
			return refuse(BadRequest, "version %d is no key, or the same key as an earlier one", k.Version)
		}
		last = k.Version
	}
	if err := validateText("key type", string(i.Type), MaxShortNameLen); err != nil {
		return err
	}
	if err := validateLabels(i.Labels); err != nil {
		return err
	}
	if err := i.Policy.validate(); err != nil {
		return err
	}
	return validateKeyName(version, i.Name)
}

// prepareKeyImport checks who asks, and where shares come from. Each key is checked when it is committed.
func (t *txn) prepareKeyImport(o *CeremonyRequest, row *Ceremony) *Error {
	if _, ok := t.Operator(o.Import.By); !ok {
		return refuse(NotAllowed, "only an operator imports keys")
	}
	if err := t.CheckSpelling(o.Import.Name); err != nil {
		return err
	}
	if o.Import.Alone {
		if !t.ImportsAlone(o.Import.Name) {
			return refuse(Conflict, "an import of key %s needs approvals", o.Import.Name)
		}
		row.Approved = t.logIndex
	}
	if o.Source == (SharingRef{}) {
		return nil
	}
	return t.prepareProvisionOrDrill(o, row)
}

// checkAllImported checks that a key import has reached its end.
func (t *txn) checkAllImported(c *Ceremony) *Error {
	o, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return err
	}
	if left := t.ImportsLeft(o.Import); len(left) > 0 {
		return refuse(WrongState, "%s is not imported", versionName(o.Import.Name, left[0].Version))
	}
	return nil
}

func (o *CeremonyRequest) keyImportAttrs() auditAttrs {
	keys := o.Import.Keys
	return newAttrs("key_type", string(o.Import.Type)).with("versions", formatInt(keys[0].Version)+"-"+formatInt(keys[len(keys)-1].Version)).
		with("host_has_dkek", valueIf(o.Source != SharingRef{}, "true"))
}
