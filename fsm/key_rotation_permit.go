package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// A rotation cannot be undone, and changes the version that requests use by default. If the key has an approval rule,
// a rotation or a new schedule therefore needs a [Permit], as an import does. The rotations that a schedule performs
// need none, and neither does its removal.

// KeyPermitsSince is the first command version that has [Permit.Rotate] and [Permit.FullWait], and requires them. It is
// also the first that enforces [View.CheckStaysDisabled].
const KeyPermitsSince = 15

// RotationTerms describes the rotation, or the rotation schedule, that a [Permit] allows.
type RotationTerms struct {
	Name string `cbor:"1,keyasint"` // the name of the key, which may be created together with its schedule

	// Every is the interval of the schedule in milliseconds. It is zero for a single rotation.
	Every int64 `cbor:"2,keyasint,omitempty"`

	// Workload restricts the permit to one of the programs that share a login, if the requester is a login.
	Workload Workload `cbor:"3,keyasint,omitzero"`
}

func (r *RotationTerms) validate(commandVersion uint64) *Error {
	if err := ValidateRotationInterval(r.Every); err != nil {
		return err
	}
	if err := r.Workload.validate(); err != nil {
		return err
	}
	return validateKeyName(commandVersion, r.Name)
}

// describe returns the text of [Permit.String], which must not change.
func (r *RotationTerms) describe() string {
	if r.Every == 0 {
		return "rotate key " + r.Name
	}
	return "schedule the rotation of key " + r.Name
}

// RotationNeedsApproval reports whether rotating the named key, or giving it a schedule, needs a permit. It returns
// false during a rebuild, which rotates no key and restores the schedules under an approved plan.
func (v *View) RotationNeedsApproval(name string) bool {
	return v.Rule(name).RequiresApproval() && !v.Rebuilding()
}

// permitForRotation returns the permit for the version or the schedule that the command has added, or nil if it needs
// none. A retry, and a schedule that is removed or unchanged, write no row and so need no permit.
func (t *txn) permitForRotation(caller dkek.Fingerprint) *Permit {
	var terms RotationTerms
	table := TableSchedules
	switch b := t.command.Body.(type) {
	case *KeyRotate:
		terms.Name, table = b.Name, TableVersions
	case *KeySchedule:
		terms.Name, terms.Every = b.Name, b.Every
	case *KeyCreate:
		terms.Name, terms.Every = b.Name, b.RotateEvery
	default:
		return nil
	}
	hasWritten := slices.ContainsFunc(t.changes, func(c Change) bool { return c.Table == table && !c.Removed })
	if !hasWritten || !t.RotationNeedsApproval(terms.Name) {
		return nil
	}
	terms.Workload = t.command.Workload
	return &Permit{By: caller, Rotate: new(terms)}
}

// CheckStaysDisabled refuses a rotation of key if that would undo its disabling: the key has no enabled version, and
// the new one would be enabled. Only an operator may rotate such a key, for example to replace a compromised version.
func (v *View) CheckStaysDisabled(caller dkek.Fingerprint, key *Key) *Error {
	if _, isOperator := v.Operator(caller); isOperator || v.newestVersionState(key) == Enabled {
		return nil
	}
	var newestDisabled uint64
	for version := range v.Versions(key.ID) {
		switch version.State {
		case Enabled:
			return nil
		case Disabled:
			newestDisabled = version.N
		}
	}
	return refuse(WrongState, "key %s is disabled, and rotating it would make it usable again: "+
		"an operator must run nodectl key enable %s or nodectl key rotate %[1]s",
		key.Name, versionName(key.Name, newestDisabled))
}
