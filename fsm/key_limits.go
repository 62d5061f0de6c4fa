package fsm

// This file enforces the limits on the versions of a key. The rules depend on the cluster's command
// version, because an old log entry must have the same result whenever it is replayed.

// liveOnlyLimitsSince is the first command version in which [MaxKeys] and [MaxVersionsPerKey] count
// only live keys and versions. A version is live until it is destroyed, and a key is live while it
// has a live version.
//
// In earlier command versions, destroyed versions count too, so MaxVersionsPerKey is enforced as a
// limit on the version number.
const liveOnlyLimitsSince = 9

// MaxNumber returns the highest version number that the cluster currently allows for a key.
func (v *View) MaxNumber() uint64 {
	if v.clusterVersion() < liveOnlyLimitsSince {
		return MaxVersionsPerKey
	}
	return MaxKeyVersionNumber
}

// checkVersionLimits returns an error if adding a version with number n to key would exceed a
// limit.
func (v *View) checkVersionLimits(key *Key, n uint64) *Error {
	if err := v.checkVersionNumberLimit(n); err != nil {
		return err
	}
	if v.clusterVersion() < liveOnlyLimitsSince {
		return nil
	}

	switch live := v.LiveVersions(key.ID); {
	case live == 0:
		// An import can add a version to a destroyed key, which then counts towards MaxKeys again.
		return v.keyQuota().checkCapacity()
	case live >= MaxVersionsPerKey:
		return refuse(TooMany, "a key can have at most %d versions: delete an old one; "+
			"it counts until its waiting period (--after) is over", MaxVersionsPerKey)
	}
	return nil
}

// checkVersionNumberLimit returns an error if version number n exceeds [View.MaxNumber].
func (v *View) checkVersionNumberLimit(n uint64) *Error {
	switch {
	case n <= v.MaxNumber():
		return nil
	case v.clusterVersion() < liveOnlyLimitsSince:
		return refuse(TooMany,
			"a key can have at most %d versions, and destroyed versions count until all members are upgraded",
			MaxVersionsPerKey)
	}
	return refuse(TooMany, "a version number cannot exceed %d: create a key with another name", MaxKeyVersionNumber)
}

// MayRotate reports whether the limits and [Cluster.RekeyDue] allow a rotation to add a version to key. It checks
// neither permissions nor whether the key is deleted.
func (v *View) MayRotate(key *Key) bool {
	return v.checkNoRekeyDue() == nil && v.checkVersionLimits(key, v.NextVersion(key)) == nil
}
