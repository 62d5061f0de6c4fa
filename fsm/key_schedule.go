package fsm

import (
	"iter"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/text/words"
)

// schedulesSince is the first command version in which keys are rotated on a schedule.
const schedulesSince = 9

// postRecoveryRotationDelay is how long schedules wait after a recovery or a restore, unless their period is shorter.
// Devices may keep versions that the state lacks, whose numbers a rotation skips only if their nodes answer.
const postRecoveryRotationDelay = 24 * time.Hour

// Schedule says when a key is rotated. Its change key is the key's ID. Since version 9.
type Schedule struct {
	Key   KeyID `cbor:"1,keyasint"`
	Every int64 `cbor:"2,keyasint"` // milliseconds after each new version
	Due   int64 `cbor:"3,keyasint"` // in the log's time
}

func (*Schedule) table() Table           { return TableSchedules }
func (s *Schedule) primaryKey() string   { return string(s.Key[:]) }
func (s *Schedule) secondaryKey() string { return uint64Key(uint64(s.Due)) + s.primaryKey() }

// Schedule returns the schedule of a key.
func (v *View) Schedule(id KeyID) (*Schedule, bool) {
	return getRow[*Schedule](v, TableSchedules, string(id[:]))
}

// DueRotations yields the keys that are to be rotated at this time, the most overdue first. A key whose newest
// version is not enabled is not rotated: that would make it usable again.
func (v *View) DueRotations(now int64) iter.Seq2[*Key, *Schedule] {
	return func(yield func(*Key, *Schedule) bool) {
		for s := range scanRows[*Schedule](v, TableSchedules, bySecondaryKey, "") {
			if s.Due > now {
				return
			}
			if key, ok := v.KeyByID(s.Key); ok && v.newestVersionState(key) == Enabled && !yield(key, s) {
				return
			}
		}
	}
}

func (v *View) newestVersionState(key *Key) VersionState {
	if newest, ok := v.Version(key.ID, key.Newest); ok {
		return newest.State
	}
	return 0
}

// KeySchedule sets how long after its newest version a key gets another one. Since version 9.
type KeySchedule struct {
	Name  string `cbor:"1,keyasint"`
	Every int64  `cbor:"2,keyasint,omitempty"` // milliseconds; 0 ends the schedule
}

func (*KeySchedule) Kind() Kind { return KindKeySchedule }

func (b *KeySchedule) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Rotate, b.Name)
	if err != nil {
		return Value{}, err
	}
	if err := ValidateRotationInterval(b.Every); err != nil {
		return Value{}, err
	}
	var before int64
	if former, ok := t.Schedule(key.ID); ok {
		before = former.Every
	}
	newest, ok := t.Version(key.ID, key.Newest)
	switch {
	case b.Every == before:
		return Value{}, nil
	case b.Every == 0:
		t.removeRow(&Schedule{Key: key.ID})
	case !ok || !t.canHaveSchedule(key):
		return Value{}, refuse(WrongState, "key %s is deleted", b.Name)
	default:
		t.putRow(&Schedule{Key: key.ID, Every: b.Every, Due: min(newest.Created, t.now) + b.Every}) // a recovery may have set the time back
	}
	t.audit("key schedule", b.Name, "", newAttrs("every_ms", formatInt(b.Every)).with("former_every_ms", formatInt(before)))
	return Value{}, nil
}

// ValidateRotationInterval refuses a period of a schedule, in milliseconds, that the state would refuse.
func ValidateRotationInterval(every int64) *Error {
	if every != 0 && (every < MinRotationInterval.Milliseconds() || every > MaxRotationInterval.Milliseconds()) {
		return refuse(BadRequest, "a key is rotated every %s to %s", words.Duration(MinRotationInterval), words.Duration(MaxRotationInterval))
	}
	return nil
}

// KeyRotateDue is a [KeyRotate] by a member for a key's schedule. The new version moves the next rotation
// ahead, so of all members that try only one succeeds. Since version 9.
type KeyRotateDue struct {
	Rotate KeyRotate `cbor:"1,keyasint"`
}

func (*KeyRotateDue) Kind() Kind { return KindKeyRotateDue }

func (b *KeyRotateDue) apply(t *txn) (Value, *Error) {
	if err := t.requireMember(); err != nil {
		return Value{}, err
	}
	key, err := t.authoriseAndGetKey(Rotate, b.Rotate.Name)
	if err != nil {
		return Value{}, err
	}
	if s, ok := t.Schedule(key.ID); !ok || s.Due > t.now || t.newestVersionState(key) != Enabled {
		return Value{}, refuse(WrongState, "no rotation of key %s is due", key.Name)
	}
	t.auditReason = "its schedule"
	return b.Rotate.apply(t)
}

// restartSchedule follows a new newest version of a key.
func (t *txn) restartSchedule(id KeyID) {
	if s, ok := t.Schedule(id); ok {
		t.putRow(&Schedule{Key: id, Every: s.Every, Due: t.now + s.Every})
	}
}

// removeScheduleIfObsolete follows the destruction of a version. It ends the schedule of a key that cannot be rotated any more.
func (t *txn) removeScheduleIfObsolete(destroyed VersionRef) {
	if _, ok := t.Schedule(destroyed.Key); !ok {
		return
	}
	if key, ok := t.KeyByID(destroyed.Key); ok && !t.canHaveSchedule(key) {
		t.removeRow(&Schedule{Key: key.ID})
	}
}

// rescheduleAfterRecovery follows a recovery or a restore, which may also have set the log's time back.
func (t *txn) rescheduleAfterRecovery() {
	for _, s := range slices.Collect(scanRows[*Schedule](&t.View, TableSchedules, byPrimaryKey, "")) {
		if due := min(max(s.Due, t.now+postRecoveryRotationDelay.Milliseconds()), t.now+s.Every); due != s.Due {
			t.putRow(&Schedule{Key: s.Key, Every: s.Every, Due: due})
		}
	}
}
