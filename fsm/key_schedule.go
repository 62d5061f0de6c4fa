package fsm

import (
	"iter"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// This file implements automatic key rotation. The KeySchedule command gives a key a Schedule,
// which stores when its next rotation is due. The state machine has no timers, so nodes poll
// View.DueRotations, generate a new version, and propose it with KeyRotateDue.

// schedulesSince is the first command version that supports rotation schedules.
const schedulesSince = 9

// postRecoveryRotationDelay is the time for which automatic rotations are held back after a recovery
// or restore, unless their interval is shorter.
//
// The recovered state may be missing the newest versions of a key, although some devices still hold
// them. A rotation must not assign the numbers of those versions again. It can learn of them only
// from the nodes that respond, so the delay gives the nodes time to come back.
const postRecoveryRotationDelay = 24 * time.Hour

// Schedule is the row that holds the rotation schedule of a key. A [Change] identifies the row by
// the key's ID. Since command version 9.
type Schedule struct {
	Key   KeyID `cbor:"1,keyasint"`
	Every int64 `cbor:"2,keyasint"` // interval from a new version to the next rotation, in milliseconds
	Due   int64 `cbor:"3,keyasint"` // log time of the next rotation, in Unix milliseconds
}

func (*Schedule) table() Table           { return TableSchedules }
func (s *Schedule) primaryKey() string   { return string(s.Key[:]) }
func (s *Schedule) secondaryKey() string { return uint64Key(uint64(s.Due)) + s.primaryKey() }

// Schedule returns the rotation schedule of a key, and reports whether there is one.
func (v *View) Schedule(id KeyID) (*Schedule, bool) {
	return getRow[*Schedule](v, TableSchedules, string(id[:]))
}

// DueRotations yields the keys whose rotation is due at the time now, in Unix milliseconds, with
// the most overdue first. It omits keys whose newest version is not enabled, because a new version
// would make such a key usable again.
func (v *View) DueRotations(now int64) iter.Seq2[*Key, *Schedule] {
	return func(yield func(*Key, *Schedule) bool) {
		// The secondary key sorts the schedules by due time.
		for schedule := range scanRows[*Schedule](v, TableSchedules, bySecondaryKey, "" /* start */) {
			if schedule.Due > now {
				return
			}
			key, ok := v.KeyByID(schedule.Key)
			if !ok || v.newestVersionState(key) != Enabled {
				continue
			}
			if !yield(key, schedule) {
				return
			}
		}
	}
}

// newestVersionState returns the state of key's newest version, or 0 if that version is missing.
func (v *View) newestVersionState(key *Key) VersionState {
	if newest, ok := v.Version(key.ID, key.Newest); ok {
		return newest.State
	}
	return 0
}

// KeySchedule is the command that sets or removes the rotation schedule of a key. The interval
// counts from the creation of the key's newest version, so a rotation may be due immediately.
// Since command version 9.
type KeySchedule struct {
	Name  string `cbor:"1,keyasint"`
	Every int64  `cbor:"2,keyasint,omitempty"` // interval in milliseconds; 0 removes the schedule
}

// Kind implements [Body].
func (*KeySchedule) Kind() Kind { return KindKeySchedule }

func (b *KeySchedule) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Rotate, b.Name)
	if err != nil {
		return Value{}, err
	}
	if err := ValidateRotationInterval(b.Every); err != nil {
		return Value{}, err
	}

	var oldInterval int64
	if schedule, ok := t.Schedule(key.ID); ok {
		oldInterval = schedule.Every
	}
	newest, hasNewest := t.Version(key.ID, key.Newest)
	switch {
	case b.Every == oldInterval: // nothing changes, so the due time stays as it is
		return Value{}, nil
	case b.Every == 0:
		t.removeRow(&Schedule{Key: key.ID})
	case !hasNewest || !t.canHaveSchedule(key):
		return Value{}, refuse(WrongState, "key %s is deleted, so it cannot have a rotation schedule", b.Name)
	default:
		t.putRow(&Schedule{Key: key.ID, Every: b.Every, Due: t.rotationIntervalStart(newest) + b.Every})
	}

	t.audit("key schedule", b.Name, "",
		newAttrs("every_ms", formatInt(b.Every)).with("former_every_ms", formatInt(oldInterval)))
	return Value{}, nil
}

// rotationIntervalStart returns the time, in Unix milliseconds, from which the first interval of a new
// schedule counts. Normally that is when the key's newest version was first created, even if that
// happened in a previous cluster.
func (t *txn) rotationIntervalStart(newest *Version) int64 {
	start := newest.FirstCreated()
	if t.Rebuilding() {
		// During a rebuild, later versions may yet be imported from a newer backup. An immediate
		// rotation would use up one of their numbers, so count from when this cluster added the version.
		start = newest.Created
	}
	// The creation time can be in the future if a recovery has set the log time back.
	return min(start, t.now)
}

// ValidateRotationInterval checks a rotation interval in milliseconds. It must be between
// [MinRotationInterval] and [MaxRotationInterval], or zero for no schedule.
func ValidateRotationInterval(millis int64) *Error {
	if millis != 0 && (millis < MinRotationInterval.Milliseconds() || millis > MaxRotationInterval.Milliseconds()) {
		return refuse(BadRequest, "the rotation interval must be between %s and %s",
			words.Duration(MinRotationInterval), words.Duration(MaxRotationInterval))
	}
	return nil
}

// KeyRotateDue is the command with which a member performs an automatic rotation. It is a [KeyRotate]
// that fails unless the key's schedule is due, or [View.NeedsRotationByCount] applies. The new version ends
// both conditions, so if several members attempt the same rotation, only the first succeeds. Since command version 9.
type KeyRotateDue struct {
	Rotate KeyRotate `cbor:"1,keyasint"`
}

// Kind implements [Body].
func (*KeyRotateDue) Kind() Kind { return KindKeyRotateDue }

func (b *KeyRotateDue) apply(t *txn) (Value, *Error) {
	if err := t.requireMember(); err != nil {
		return Value{}, err
	}
	key, err := t.authoriseAndGetKey(Rotate, b.Rotate.Name)
	if err != nil {
		return Value{}, err
	}
	if t.NeedsRotationByCount(key, t.now) {
		t.auditReason = "its number of encryptions"
		return b.Rotate.apply(t)
	}
	schedule, ok := t.Schedule(key.ID)
	if !ok || schedule.Due > t.now || t.newestVersionState(key) != Enabled {
		return Value{}, refuse(WrongState, "key %s is not due for rotation", key.Name)
	}

	t.auditReason = "its schedule" // appears in the audit record of the rotation
	return b.Rotate.apply(t)
}

// restartSchedule makes the next rotation of a key due one full interval from now, if the key has a
// schedule. It is called whenever a key gets a new newest version.
func (t *txn) restartSchedule(id KeyID) {
	if schedule, ok := t.Schedule(id); ok {
		t.putRow(&Schedule{Key: id, Every: schedule.Every, Due: t.now + schedule.Every})
	}
}

// removeScheduleIfObsolete is called when a version has been destroyed. It removes the schedule of
// the version's key if the key now counts as deleted, which [View.canHaveSchedule] decides.
func (t *txn) removeScheduleIfObsolete(destroyed VersionRef) {
	if _, ok := t.Schedule(destroyed.Key); !ok {
		return
	}
	if key, ok := t.KeyByID(destroyed.Key); ok && !t.canHaveSchedule(key) {
		t.removeRow(&Schedule{Key: key.ID})
	}
}

// rescheduleAfterRecovery adjusts all schedules during a recovery, restore or [TimeReset]. It postpones
// rotations until [postRecoveryRotationDelay] from now, but leaves none more than one interval
// away. The upper bound can also bring a rotation forward, which is necessary if the recovery has
// set the log time back.
func (t *txn) rescheduleAfterRecovery() {
	earliest := t.now + postRecoveryRotationDelay.Milliseconds()
	t.holdRotationsByCount(earliest)
	schedules := slices.Collect(scanRows[*Schedule](&t.View, TableSchedules, byPrimaryKey, "" /* start */))
	for _, schedule := range schedules {
		latest := t.now + schedule.Every
		due := min(max(schedule.Due, earliest), latest)
		if due != schedule.Due {
			t.putRow(&Schedule{Key: schedule.Key, Every: schedule.Every, Due: due})
		}
	}
}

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
	return refuse(WrongState, "key %s is disabled, and rotating it would make it usable again", key.Name).
		WithCause(cause.RotatesDisabledKey, key.Name, versionName(key.Name, newestDisabled))
}
