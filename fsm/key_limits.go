package fsm

// liveLimitsSince is the command version from which the limits of keys and versions do not count destroyed ones.
const liveLimitsSince = 9

// MaxNumber returns the highest number that a version of a key may get.
func (v *View) MaxNumber() uint64 {
	if v.version() < liveLimitsSince {
		return MaxVersions
	}
	return MaxNumber
}

// roomForVersion refuses one more version of a key, which would have this number.
func (v *View) roomForVersion(key *Key, n uint64) *Error {
	if err := v.roomForNumber(n); err != nil || v.version() < liveLimitsSince {
		return err
	}
	switch live := v.LiveVersions(key.ID); {
	case live == 0: // an import gives a destroyed key a version again
		return v.keyQuota().check()
	case live >= MaxVersions:
		return refuse(TooMany, "%d versions of a key at most: delete an old one; it counts until the wait of its deletion is over (--after)", MaxVersions)
	}
	return nil
}

func (v *View) roomForNumber(n uint64) *Error {
	switch {
	case n <= v.MaxNumber():
		return nil
	case v.version() < liveLimitsSince:
		return refuse(TooMany, "%d versions of a key at most, also destroyed ones: those count until all members are upgraded", MaxVersions)
	}
	return refuse(TooMany, "the number of a version is %d at most: make a key with another name", MaxNumber)
}

// MayRotate reports whether the limits allow a key another version.
func (v *View) MayRotate(key *Key) bool { return v.roomForVersion(key, key.Next()) == nil }
