package fsm

// RotateAfterDeleteSince is the first command version in which a key can get another version after its
// newest one was deleted, and keeps its schedule.
const RotateAfterDeleteSince = 11

// Deleted reports whether a version is destroyed, or waits for that.
func (s VersionState) Deleted() bool { return s != Enabled && s != Disabled }

// KeyDeleted reports whether every version of a key is deleted.
func (v *View) KeyDeleted(key *Key) bool {
	if !v.newestVersionState(key).Deleted() {
		return false
	}
	for version := range v.Versions(key.ID) {
		if !version.State.Deleted() {
			return false
		}
	}
	return true
}

// TakesVersions reports whether the states of a key's versions allow it a new one.
func (v *View) TakesVersions(key *Key) bool {
	if v.clusterVersion() < RotateAfterDeleteSince {
		return !v.newestVersionState(key).Deleted()
	}
	return !v.KeyDeleted(key)
}

// canHaveSchedule reports whether a key takes versions, or would after a deletion is called off.
func (v *View) canHaveSchedule(key *Key) bool {
	return v.newestVersionState(key).Live() || v.clusterVersion() >= RotateAfterDeleteSince && v.LiveVersions(key.ID) > 0
}

// StalledSchedules returns the keys that are not rotated at this time because their newest version is
// deleted, although other versions remain.
func (v *View) StalledSchedules(now int64) (stalled []*Key) {
	for s := range scanRows[*Schedule](v, TableSchedules, bySecondaryKey, "") {
		if s.Due > now {
			break
		}
		if key, ok := v.KeyByID(s.Key); ok && v.newestVersionState(key).Deleted() && !v.KeyDeleted(key) {
			stalled = append(stalled, key)
		}
	}
	return stalled
}
