package fsm

import "time"

// No evidence may be left of a lost history, so a restore takes its numbers from the clock. Each number also exceeds
// the highest known one, so that it still increases if this clock or an earlier one was wrong.

// The bounds of the clock, in Unix milliseconds.
const (
	versionFloorEpoch = 1_767_225_600_000 // 2026-01-01, when no cluster had a version floor yet
	latestRestoreTime = 4_102_444_800_000 // 2100-01-01, which leaves 190 million numbers below [MaxIncarnation]
)

const (
	// maxLogNumber is above every Raft index and term that is not forged.
	maxLogNumber = 1 << 62

	// skippedLogIndexes is the number of indexes between the highest known one and a restored log. A node persists its
	// applied index only once a second, so an old log can be longer than is known.
	skippedLogIndexes = 1 << 16

	// maxVersionFloor leaves half of the version numbers to rotations, whatever floor a forged state has.
	maxVersionFloor = MaxKeyVersionNumber / 2

	// lostRotations is how many rotations of one key a lost history is assumed to have had, if the clock sets no bound.
	lostRotations = MaxVersionsPerKey
)

// A LogPosition is a position in the cluster's log.
type LogPosition struct {
	Incarnation, Index, Term uint64
}

// FirstPosition returns the position at which a log starts that is restored at the given time. known lists the
// positions of all states, logs and cluster files of the cluster, with zero for what is unknown. Impossibly high
// numbers are forged, and are ignored.
//
// The incarnation is at least the Unix time in seconds, so that two restores of one backup differ. The term is at least
// the time in milliseconds, which elections never reach, so that no old log can prevail over the new one.
func FirstPosition(unixMilli int64, known ...LogPosition) LogPosition {
	now := uint64(max(unixMilli, 0))
	first := LogPosition{Incarnation: now / 1000, Index: skippedLogIndexes, Term: now}

	// The limits grow with the clock. A forged number just below a fixed limit would leave none for the next restore.
	minutes := min(now, latestRestoreTime)/60_000 + 1
	incarnationLimit, logLimit := latestRestoreTime/1000+minutes, minutes<<32
	for _, p := range known {
		if p.Incarnation < incarnationLimit {
			first.Incarnation = max(first.Incarnation, p.Incarnation+1)
		}
		if p.Index < logLimit {
			first.Index = max(first.Index, p.Index+skippedLogIndexes)
		}
		if p.Term < logLimit {
			first.Term = max(first.Term, p.Term+1)
		}
	}
	return first
}

// validate checks that a restored log can start at p.
func (p LogPosition) validate() *Error {
	validIncarnation := p.Incarnation > 1 && p.Incarnation <= MaxIncarnation
	if !validIncarnation || min(p.Index, p.Term) == 0 || max(p.Index, p.Term) >= maxLogNumber {
		return refuse(BadRequest, "a restored log cannot start at incarnation %d, index %d, term %d",
			p.Incarnation, p.Index, p.Term)
	}
	return nil
}

func validateRestoreTime(unixMilli int64) *Error {
	if unixMilli <= 0 || unixMilli > latestRestoreTime {
		return wrongRestoreTime(unixMilli)
	}
	return nil
}

func wrongRestoreTime(unixMilli int64) *Error {
	return refuse(BadRequest, "the time of the restore, %s, cannot be right: correct the clock, and start again",
		time.UnixMilli(unixMilli).UTC().Format(time.RFC3339))
}

// checkRestoreTime refuses a time for the restore of v that is certainly wrong. Being behind the log time does not show
// that, because the log time may be what is wrong.
func (v *View) checkRestoreTime(unixMilli int64) *Error {
	if unixMilli < min(versionFloorEpoch, v.Time()-MaxCeremonyTTL.Milliseconds()) {
		return wrongRestoreTime(unixMilli)
	}
	return validateRestoreTime(unixMilli)
}

// NextVersion returns the version number that the next rotation of key will assign. Unlike [Key.Next], it skips the
// numbers up to [Cluster.VersionFloor], unless the key's newest version was generated in this incarnation. An imported
// key skips them too, because it may be a lost key that has returned.
func (v *View) NextVersion(key *Key) uint64 {
	floor := v.clusterRow.VersionFloor
	if key.Next() > floor {
		return key.Next()
	}
	newest, ok := v.Version(key.ID, key.Newest)
	if ok && newest.Imported == nil && newest.Material.Incarnation == v.Incarnation() {
		return key.Next()
	}
	return floor + 1
}

// skipLostVersionNumbers makes rotations skip the numbers that a lost history may have used.
func (t *txn) skipLostVersionNumbers() {
	floor := min(versionNumberBeyond(t.cluster().VersionFloor, t.now), maxVersionFloor)
	t.updateCluster(func(c *Cluster) { c.VersionFloor = floor })

	// The floor does not cover a key whose numbers have outrun the clock, for example through an import.
	for key := range t.before.Keys("" /* prefix */, "" /* after */) {
		if highest := key.Next() - 1; highest+lostRotations > floor {
			updated := *key
			updated.Reserved = min(versionNumberBeyond(highest, t.now), MaxKeyVersionNumber)
			t.putRow(&updated)
		}
	}
}

// versionNumberBeyond returns a number above those that a lost history may have assigned after highest. Normally that
// is the number of minutes since 2026.
func versionNumberBeyond(highest uint64, unixMilli int64) uint64 {
	const minute = 60_000
	minutes := uint64(max(unixMilli-versionFloorEpoch, 0) / minute)
	if minutes >= highest+lostRotations {
		return minutes
	}
	// The clock is behind, an earlier clock was ahead, or the last restore was only hours ago. The result still depends
	// on the time, so that two restores of one backup differ.
	const spread = 10_000
	return highest + lostRotations + uint64(unixMilli/minute)%spread
}
