package fsm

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
