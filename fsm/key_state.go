package fsm

// KeyMarkedState is a variant of the [KeyState] command, which enables or disables key versions. It
// lets a program disable versions temporarily, without later enabling one that somebody else, such
// as an operator, wants to stay disabled.
//
// The program chooses a mark, which is a short string. Disabling stores the mark in each version
// that was enabled until then, and enabling affects only the versions that still have it. A version
// loses its mark when it is enabled, deleted, or disabled again with a different mark or none, and
// when the cluster is recovered or restored.
//
// A mark is not a credential: whoever may manage the key can specify any mark.
//
// Since command version 8.
type KeyMarkedState struct {
	Change KeyState `cbor:"1,keyasint"` // the versions, and whether to enable or disable them
	Mark   string   `cbor:"2,keyasint"` // must not be empty
}

// Kind implements [Body].
func (*KeyMarkedState) Kind() Kind { return KindKeyMarkedState }

func (b *KeyMarkedState) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Manage, b.Change.Name)
	if err != nil {
		return Value{}, err
	}
	if b.Mark == "" {
		return Value{}, refuse(BadRequest,
			"the mark must be 1 to %d bytes long: "+
				"it is the tag by which a program recognises the versions that it disabled", MaxMarkLen)
	}
	if err := validateText("mark", b.Mark, MaxMarkLen); err != nil {
		return Value{}, err
	}

	if b.Change.Disable {
		return Value{}, b.disable(t, key)
	}
	return Value{}, b.enable(t, key)
}

// disable disables the selected versions, and marks those that were enabled. It fails if all
// selected versions are deleted.
func (b *KeyMarkedState) disable(t *txn, key *Key) *Error {
	// updateVersions stores a modified version only if the callback returns true.
	_, err := t.updateVersions(key, b.Change.Version, func(version *Version) bool {
		if version.State == Enabled {
			version.State, version.Mark = Disabled, b.Mark
		} else if version.Mark != b.Mark {
			// Two parties now want the version disabled, so neither one's mark may enable it.
			version.Mark = ""
		}
		return version.State == Disabled // leaves deleted versions unchanged
	})
	if err != nil {
		return err
	}

	t.audit("key disable", versionName(key.Name, b.Change.Version), "with the mark "+b.Mark,
		t.changedVersionAttrs(key).with("mark", b.Mark))
	return nil
}

// enable enables those of the selected versions that have the mark. If the key has an approval
// rule, this consumes an approved ceremony. If the selected versions exist but none has the mark,
// enable succeeds without changing anything, and needs no approval.
func (b *KeyMarkedState) enable(t *txn, key *Key) *Error {
	_, err := t.updateVersions(key, b.Change.Version, func(version *Version) bool {
		if version.Mark != b.Mark {
			return false
		}
		version.State, version.Mark = Enabled, ""
		return true
	})
	if err != nil && err.Code == WrongState {
		return nil // no selected version has the mark
	}
	if err != nil {
		return err
	}

	// Key.Change, unlike the field b.Change, is a method. It modifies nothing, and describes the operation that must
	// have been approved. If it was not, the updates above are discarded with the transaction.
	operation := key.Change(ActionEnable, b.Change.Version, 0 /* deleteWait */, t.caller())
	if err := t.consumeRuleApproval(operation); err != nil {
		return err
	}

	t.audit("key enable", versionName(key.Name, b.Change.Version), "with the mark "+b.Mark,
		t.changedVersionAttrs(key).with("mark", b.Mark))
	return nil
}

// clearDisableMarks removes the marks from all versions, which stay disabled. It is called during a
// recovery or restore. These can lose log entries, and a lost entry may have removed a mark, for
// example because an operator disabled the version too.
func (t *txn) clearDisableMarks() {
	var marked []Version
	for version := range t.AllVersions(VersionRef{} /* from the start */) {
		if version.Mark != "" {
			marked = append(marked, *version)
		}
	}
	for _, version := range marked {
		version.Mark = ""
		t.putRow(&version)
	}
}

// KeyReasoned is a command that wraps a [KeyState] or [KeyDelete] command, and adds the caller's
// reason for it to the audit record. Exactly one of State and Delete must be set.
// Since command version 8.
type KeyReasoned struct {
	Reason string     `cbor:"1,keyasint"`           // plain text of at most MaxReasonLen bytes
	State  *KeyState  `cbor:"2,keyasint,omitempty"` // enables or disables key versions
	Delete *KeyDelete `cbor:"3,keyasint,omitempty"` // deletes key versions
}

// Kind implements [Body].
func (*KeyReasoned) Kind() Kind { return KindKeyReasoned }

// minVersion returns the lowest command version that supports the fields of the wrapped command.
// The command version of KeyReasoned itself is checked separately, by its kind.
func (b *KeyReasoned) minVersion() uint64 {
	if b.Delete != nil {
		return b.Delete.minVersion()
	}
	return 1 // every command version supports the fields of a KeyState
}

// Inner returns the wrapped command, or nil if both or neither of State and Delete are set.
func (b *KeyReasoned) Inner() Body {
	switch {
	case b.State != nil && b.Delete == nil:
		return b.State
	case b.Delete != nil && b.State == nil:
		return b.Delete
	}
	return nil
}

// apply applies the wrapped command, which reads the reason from the transaction when it writes its
// audit record.
func (b *KeyReasoned) apply(t *txn) (Value, *Error) {
	if err := validateText("reason", b.Reason, MaxReasonLen); err != nil {
		return Value{}, err
	}
	if b.Inner() == nil {
		return Value{}, refuse(BadRequest, "malformed request: a reason must accompany exactly one change to a key")
	}
	t.auditReason = b.Reason
	return b.Inner().apply(t)
}

// The versions of a key are deleted individually. A deleted version first waits in the state
// Pending, in which the deletion can be cancelled, and is then destroyed. This file determines what
// deleted versions mean for the key as a whole: whether it can get new versions, and whether it can
// have a rotation schedule.
//
// A version counts as "deleted" as soon as it is Pending, but remains "live" until it is destroyed.
// A Pending version is therefore both.

// rotateAfterDeleteSince is the first command version in which a key whose newest version is
// deleted can still get new versions and keep its rotation schedule, provided that other versions
// remain. In earlier command versions, the state of the newest version alone decides.
const rotateAfterDeleteSince = 11

// Deleted reports whether a version in this state is pending deletion or has been destroyed.
func (s VersionState) Deleted() bool { return s != Enabled && s != Disabled }

// KeyDeleted reports whether all versions of key are deleted.
func (v *View) KeyDeleted(key *Key) bool {
	if !v.newestVersionState(key).Deleted() {
		return false // the common case, which needs no scan
	}
	for version := range v.Versions(key.ID) {
		if !version.State.Deleted() {
			return false
		}
	}
	return true
}

// TakesVersions reports whether key can get a new version, as far as deletions are concerned. It does
// not check the limits on versions; [View.MayRotate] does.
//
// The [KeyImportAt] command skips this check if it only supplies a missing version: one whose number
// is below the newest, or one that was lost in a recovery, restore or rebuild.
func (v *View) TakesVersions(key *Key) bool {
	if v.clusterVersion() < rotateAfterDeleteSince {
		return !v.newestVersionState(key).Deleted()
	}
	return !v.KeyDeleted(key)
}

// canHaveSchedule reports whether key can have a rotation schedule. It is like
// [View.TakesVersions], but does not count a Pending version as deleted, because its deletion may
// still be cancelled.
func (v *View) canHaveSchedule(key *Key) bool {
	if v.newestVersionState(key).Live() {
		return true
	}
	return v.clusterVersion() >= rotateAfterDeleteSince && v.LiveVersions(key.ID) > 0
}

// StalledSchedules returns the keys whose scheduled rotation is due but will not run, because their
// newest version is deleted. Such a key retains its schedule, which resumes after a manual rotation.
// StalledSchedules omits keys of which all versions are deleted. The time now is in Unix milliseconds.
func (v *View) StalledSchedules(now int64) (stalled []*Key) {
	// The secondary key sorts the schedules by due time.
	for schedule := range scanRows[*Schedule](v, TableSchedules, bySecondaryKey, "" /* start */) {
		if schedule.Due > now {
			break
		}
		key, ok := v.KeyByID(schedule.Key)
		if ok && v.newestVersionState(key).Deleted() && !v.KeyDeleted(key) {
			stalled = append(stalled, key)
		}
	}
	return stalled
}
