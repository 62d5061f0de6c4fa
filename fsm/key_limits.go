package fsm

// liveOnlyLimitsSince is the command version from which the limits of keys and versions do not count destroyed ones.
const liveOnlyLimitsSince = 9

// MaxNumber returns the highest number that a version of a key may get.
func (v *View) MaxNumber() uint64 {
	if v.clusterVersion() < liveOnlyLimitsSince {
		return MaxVersionsPerKey
	}
	return MaxKeyVersionNumber
}

// checkVersionLimits refuses one more version of a key, which would have this number.
func (v *View) checkVersionLimits(key *Key, n uint64) *Error {
	if err := v.checkVersionNumberLimit(n); err != nil || v.clusterVersion() < liveOnlyLimitsSince {
		return err
	}
	switch live := v.LiveVersions(key.ID); {
	case live == 0: // an import gives a destroyed key a version again
		return v.keyQuota().checkCapacity()
	case live >= MaxVersionsPerKey:
		return refuse(TooMany, "%d versions of a key at most: delete an old one; it counts until the wait of its deletion is over (--after)", MaxVersionsPerKey)
	}
	return nil
}

func (v *View) checkVersionNumberLimit(n uint64) *Error {
	switch {
	case n <= v.MaxNumber():
		return nil
	case v.clusterVersion() < liveOnlyLimitsSince:
		return refuse(TooMany, "%d versions of a key at most, also destroyed ones: those count until all members are upgraded", MaxVersionsPerKey)
	}
	return refuse(TooMany, "the number of a version is %d at most: make a key with another name", MaxKeyVersionNumber)
}

// MayRotate reports whether the limits allow a key another version.
func (v *View) MayRotate(key *Key) bool { return v.checkVersionLimits(key, key.Next()) == nil }
